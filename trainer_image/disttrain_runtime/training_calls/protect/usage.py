"""`UsageCheck` finds the mistakes in the use of `protect` that show only when the loop runs.

It watches the first steps of a process, so that the job reports a mistake long before a failure needs the state.
"""

from __future__ import annotations

import gc
import math
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from disttrain_runtime.errors import UsageError
from disttrain_runtime.rank.checks import Check
from disttrain_runtime.recovery.tracking.adapters import get_ignored_state, get_registered_state
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.torch_compat.autograd import list_accumulators
from disttrain_runtime.torch_compat.data import count_yielded
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects, search_objects
from disttrain_runtime.training_calls.protect.loader import TrainingLoader

WATCHED_STEPS = 3
_FIRST_STEP_SECONDS = 30.0
"""How long backward passes may follow each other before the job warns that `end_step` has not been called."""
_ITERATE = Patch("torch.utils.data:DataLoader.__iter__", feature=Feature.PROTECT, scope=Scope.BLOCK)


class UsageCheck:
    """The first steps of one call.

    Args:
        objects: The protected models and optimizers.
        arguments: The arguments of `protect`, without the loader.
        loader: The protected loader, if there is one.
        report: Takes the state that a recovery would lose, the fix, and the checks that this state belongs to.

    Attributes:
        knows_position: Whether the script has read its step or its epoch, or has passed an object that may hold them.
    """

    def __init__(
        self,
        objects: LoopObjects,
        arguments: Mapping[str, object],
        loader: TrainingLoader | None,
        report: Callable[..., None],
    ) -> None:
        self._objects = objects
        self._arguments = arguments
        self._loader = loader
        self._report = report
        self.knows_position = True
        self._hooks = ExitStack()
        self._other_passes: dict[weakref.ref[Any], int] = {}
        """The iterators of other loaders, each with the number of batches that it had yielded at the last step."""
        self._reaches_model: bool | None = None
        self._are_cleared: dict[int, bool] = {}
        """Whether a backward pass of this step has found the gradient of each watched parameter empty."""
        self._counts: list[tuple[object, int]] = []
        """The pass of the protected loader and its number of batches, after each step."""
        self._num_steps = 0
        self._warn_at: float | None = None

    def start(self) -> None:
        """Begin to watch."""
        self._hooks.enter_context(_ITERATE.apply(self._begin_pass))
        if self._objects.is_sharded:  # The backward pass does not see its parameters.
            return
        for model in self._objects.models.values():
            if (first := next((p for p in model.parameters() if p.requires_grad and p.numel()), None)) is not None:
                hook = partial(self._note_gradient, weakref.ref(first))
                self._hooks.enter_context(first.register_hook(hook))  # type: ignore[no-untyped-call]

    def stop(self) -> None:
        """Remove the hooks."""
        self._hooks.close()
        self._arguments, self._counts, self._num_steps = {}, [], WATCHED_STEPS

    def _begin_pass(self, iterate: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        own = self._loader
        is_other = own is None or (loader is not own.loader and not own.is_loading and own.is_own_thread())
        iterator = iterate(loader)
        if is_other and type(iterator).__weakrefoffset__:
            self._other_passes[weakref.ref(iterator)] = 0
        return iterator

    def _note_gradient(self, reference: weakref.ref[Tensor], _: Tensor) -> None:
        if (parameter := reference()) is not None:
            is_empty = parameter.grad is None or parameter.grad.is_sparse or not parameter.grad.any()
            self._are_cleared[id(parameter)] = self._are_cleared.get(id(parameter), False) or is_empty

    def add_backward(self, tensors: object) -> None:
        """Record a backward pass that starts from these tensors."""
        if self._num_steps or self._reaches_model or self._objects.is_sharded:
            return
        if leaves := {id(node.variable) for node in list_accumulators(tensors)}:
            self._reaches_model = not leaves.isdisjoint(map(id, self._objects.parameters))

    def pop_missing_steps(self) -> bool:
        """Return True once, at a backward pass long after the first one, if no step has ended since then."""
        if self._num_steps:
            return False
        now = time.monotonic()
        self._warn_at = self._warn_at or now + _FIRST_STEP_SECONDS
        if is_due := now >= self._warn_at:
            self._warn_at = math.inf
        return is_due

    def end_step(self) -> None:
        """Check a step, after the loader has counted it.

        Raises:
            UsageError: The first step has not used the protected model or loader.
        """
        if self._num_steps >= WATCHED_STEPS:
            return
        self._num_steps += 1
        if self._reaches_model is False:
            raise UsageError(
                "the first step has trained none of the modules that protect() got. Pass the model that is trained. If "
                "a library builds it, let the library do so before the block"
            )
        if self._num_steps == 1:
            self._check_schedulers()
        if not self.knows_position:
            self._report("the position of the loop", "Start it at session.step or session.epoch", Check.DATA_POSITION)
        if self._are_cleared and not any(self._are_cleared.values()):
            self._report(
                "the gradients that remain from earlier steps",
                "Call session.end_step() only after an update, and clear the gradients in every step",
            )
        self._are_cleared = {}
        self._check_other_passes()
        if self._loader is not None:
            self._check_loader(self._loader)
        if self._num_steps == WATCHED_STEPS:
            self.stop()

    def _check_schedulers(self) -> None:
        """Report a scheduler that the arguments do not lead to. A library may have created it inside the block."""
        if not self._objects.optimizers:
            return
        known = {**get_registered_state(), **self._arguments, "ignored": list(get_ignored_state())}
        found = search_objects({}, known)
        covered, optimizers = set(map(id, found.others.values())), set(map(id, self._objects.optimizers))
        for each in gc.get_objects():
            is_scheduler = issubclass(type(each), LRScheduler)
            if is_scheduler and id(vars(each).get("optimizer")) in optimizers and id(each) not in covered:
                self._report(
                    f"the state of a {type(each).__name__} that protect() has not got",
                    "Pass that scheduler to protect(), or the callback that creates it",
                )

    def _check_other_passes(self) -> None:
        counts = {each: count_yielded(each()) for each in self._other_passes if each() is not None}
        if any(0 < self._other_passes[each] < count for each, count in counts.items()):
            self._report(
                "the position of a DataLoader that protect() has not got",
                "Pass that loader to protect(). If a library creates it, give the library your own DataLoader",
                Check.DATA_POSITION,
            )
        self._other_passes = counts

    def _check_loader(self, loader: TrainingLoader) -> None:
        if loader.current is None:
            raise UsageError(
                "the first step has taken no batch from the loader that protect() got. Pass the loader that training "
                "uses, and iterate over it inside the block and in the main thread"
            )
        if loader.has_early_pass:
            self._report(
                "the result of a pass over the loader before the first step",
                "Make that pass before the block, because a resumed pass has only a part of the batches",
                Check.DATA_POSITION,
            )
        if loader.has_parallel_passes:
            self._report(
                "the position of a second iterator over the loader",
                "Pass one object whose __iter__ combines both iterators",
                Check.DATA_POSITION,
            )
        self._counts.append((loader.current, loader.current.recorder.batches - loader.current.first_index))
        if len(self._counts) == WATCHED_STEPS and all(each is loader.current for each, _ in self._counts):
            first, second, third = (count for _, count in self._counts)
            if first > second - first == third - second:
                self._report(
                    "the batches that the loop reads ahead",
                    "Turn the trainer's prefetching off, or give protect() the iterable that reads ahead as its loader",
                    Check.DATA_POSITION,
                )
