"""`UpdateCounter` divides backward passes and updates into steps, and `GradientWatcher` finds gradients that span two.

```python
for batch in loader:
    compute_loss(batch).backward()
    encoder_optimizer.step()  # Both updates belong to one step.
    decoder_optimizer.step()
    encoder_optimizer.zero_grad()  # The decoder's gradients remain, and no snapshot has them.
```
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import ExitStack
from enum import Enum, auto

from torch import Tensor
from torch.optim import Optimizer

from disttrain_runtime.training_calls.loop_common.roots import list_parameters

_WATCHED_UPDATES = 3
_WATCHED_STEPS = 64
"""For how many steps after an optimizer's first update the gradients are watched, as another may never step."""


class StepPart(Enum):
    """Where a call is between two sync points."""

    COMPUTING = auto()
    UPDATING = auto()
    """After some of the step's optimizers."""
    UPDATED = auto()


class UpdateCounter:
    """The backward passes and the calls of optimizers in one training call.

    Args:
        parameter_ids: The IDs of the parameters that the call trains.

    Attributes:
        part: How far the current step is.
        backward_passes: The number of backward passes so far.
        depth: How many optimizers are inside their `step`, which is several if one wraps another.
        calls: The number of updates since the last sync point.
        calls_per_step: The number of updates in the previous step.
        is_accumulating: Whether the step loop has ended with gradients that no update has used.
    """

    def __init__(self, parameter_ids: Collection[int]) -> None:
        self.part = StepPart.COMPUTING
        self.backward_passes = self.depth = self.calls = 0
        self.calls_per_step = 1
        self.is_accumulating = False
        self._parameter_ids = parameter_ids
        self._used_passes = 0
        self._counts: Counter[int] = Counter()

    @property
    def has_new_gradients(self) -> bool:
        """Whether a backward pass has run since the last update and the last sync point."""
        return self.backward_passes > self._used_passes

    @property
    def has_updated(self) -> bool:
        """Whether the call has made an update in this process."""
        return bool(self._counts)

    @property
    def has_all_updates(self) -> bool:
        """Whether the current step has just made as many updates as the previous one."""
        return self.calls == self.calls_per_step and self.part is StepPart.UPDATING

    def get_count(self, optimizer: Optimizer) -> int:
        """Return the number of updates of an optimizer in this process."""
        return self._counts[_identify(optimizer)]

    def is_known(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer is inside another, has updated before, or has parameters of the call."""
        if self.depth or self.get_count(optimizer):
            return True
        return any(id(parameter) in self._parameter_ids for parameter in list_parameters(optimizer))

    def add_update(self, optimizer: Optimizer) -> None:
        """Count an update that begins."""
        self.calls += 1
        self._counts[_identify(optimizer)] += 1

    def mark_gradients_used(self) -> None:
        """Record that the backward passes so far belong to no later update."""
        self._used_passes = self.backward_passes

    def begin_step(self) -> None:
        """Start counting the next step."""
        self.calls_per_step = self.calls or self.calls_per_step
        self.calls = 0
        self.part = StepPart.COMPUTING
        self.is_accumulating = False
        self.mark_gradients_used()


class GradientWatcher:
    """Finds out in each optimizer's first updates whether it uses gradients from before the last sync point."""

    def __init__(self, updates: UpdateCounter) -> None:
        self._updates = updates
        self._remaining_steps = 0
        self._leftover: set[int] = set()
        """The parameters that had a gradient at the last sync point, which has not been cleared since."""
        self._unreached: dict[int, weakref.ref[Tensor | None]] = {}
        """The gradient at the last sync point of each watched parameter that no backward pass has reached since."""
        self._hooks = ExitStack()

    def begin_update(self, optimizer: Optimizer) -> None:
        """Watch the next steps if this is an optimizer's first update. Call this before the update is counted."""
        if not self._updates.get_count(optimizer):
            self._remaining_steps = _WATCHED_STEPS

    def watch_step(self, optimizers: Iterable[Optimizer]) -> None:
        """Watch one gradient of each new optimizer from this sync point to the next."""
        self.close()
        if not self._remaining_steps:
            return
        self._remaining_steps -= 1
        for optimizer in optimizers:
            if self._updates.get_count(optimizer) < _WATCHED_UPDATES:
                candidates = (p for p in list_parameters(optimizer) if type(p.grad) is Tensor and p.requires_grad)
                if (parameter := next(candidates, None)) is not None:
                    self._watch_parameter(parameter)

    def _watch_parameter(self, parameter: Tensor) -> None:
        def note_clearing(_: Tensor) -> None:
            self._unreached.pop(id(parameter), None)
            if parameter.grad is None or parameter.grad.is_sparse or not parameter.grad.any():
                self._leftover.discard(id(parameter))

        self._leftover.add(id(parameter))
        self._unreached[id(parameter)] = weakref.ref(parameter.grad)
        self._hooks.enter_context(parameter.register_hook(note_clearing))  # type: ignore[no-untyped-call]

    def has_leftover(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer has a gradient that has not been cleared since the last sync point."""
        if not self._leftover:
            return False
        return any(map(self._is_leftover, list_parameters(optimizer)))

    def _is_leftover(self, parameter: Tensor) -> bool:
        if id(parameter) not in self._leftover or (gradient := parameter.grad) is None:
            return False
        # An optimizer of master weights or shards gets its gradients by assignment, so no hook sees them cleared.
        is_replaced = id(parameter) in self._unreached and self._unreached[id(parameter)]() is not gradient
        return not is_replaced and bool(gradient.any())

    def close(self) -> None:
        """Remove the hooks."""
        self._hooks.close()
        self._leftover.clear()
        self._unreached.clear()


def _identify(optimizer: Optimizer) -> int:
    """Return a number that an optimizer shares with its wrappers."""
    return id(next(list_parameters(optimizer), optimizer))
