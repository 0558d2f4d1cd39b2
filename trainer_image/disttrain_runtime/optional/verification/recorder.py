"""Records the inputs and the results of each step, and stops the program after the planned number of steps.

The recorder knows no framework. A batch is the input that the program passes to an outermost module, and the weights
belong to the modules and optimizers that it has called during the step. Only this rank's shards are read.
"""

from __future__ import annotations

import dataclasses
import functools
import gc
import hashlib
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from disttrain_contract.losses import StepOutcome
from disttrain_contract.stall import Phase
from disttrain_contract.verification import RecordKind, VerificationPlan, encode_sample
from disttrain_runtime.instrumentation.records import get_incarnation, get_rank
from disttrain_runtime.optional.verification.faults import FaultTrigger, report_step
from disttrain_runtime.optional.verification.files import RecordFiles
from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.rank.heartbeat import STEP_LISTENERS, Heartbeat
from disttrain_runtime.recovery.repeats.recorder import OutcomeRecorder
from disttrain_runtime.serialization.digests import digest_tensor
from disttrain_runtime.serialization.parts import list_dense_parts
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.torch_compat.autograd import add_backward_listener, is_backward_running, is_capturing_graph
from disttrain_runtime.torch_compat.compiler import disable_dynamo
from disttrain_runtime.torch_compat.data import add_pass_listener
from disttrain_runtime.torch_compat.modules import get_non_persistent_names
from disttrain_runtime.torch_compat.updates import AfterUpdate, BeforeUpdate, add_update_listener

_CALL_MODULE = Patch("torch.nn:Module.__call__", feature=Feature.VERIFICATION, scope=Scope.PROCESS)


@dataclasses.dataclass(slots=True)
class _StepActivity:
    """The modules and optimizers that the program has called since the previous step."""

    modules: dict[int, nn.Module] = dataclasses.field(default_factory=dict)
    optimizers: list[Optimizer] = dataclasses.field(default_factory=list)
    batches: list[str] = dataclasses.field(default_factory=list)
    rates: list[float] = dataclasses.field(default_factory=list)
    copies: dict[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)
    loaded_batch: str = ""
    before_update: str = ""
    has_backward: bool = False
    begins_epoch: bool = False


class _CopyFinder:
    """Finds state that no loss depends on, such as an average of the weights, by the shape of its tensors."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.optimizer = weakref.ref(optimizer)
        self._known: Any = WeakIdKeyDictionary()
        self._previous: set[str] = set()
        self._before_backward: set[str] = set()

    def begin_backward(self) -> None:
        self._before_backward = set(map(_digest_if_readable, list(self._known)))

    def find(self, optimizer: Optimizer) -> dict[str, tuple[str, ...]]:
        """Return the fields of `RankRecord` for the copies."""
        shape = max((each.shape for each in _list_parameters(optimizer)), key=torch.Size.numel, default=None)
        gc.collect(1)
        # `isinstance` would run the code of proxy objects.
        tensors = [x for x in gc.get_objects() if issubclass(type(x), Tensor) and _has_shape(x, shape)]
        gradients = [tensor.grad for tensor in tensors if tensor.is_leaf]
        self._known.update((tensor, None) for tensor in tensors)
        excluded = {"", *(_digest_if_readable(each) for each in gradients if each is not None)}
        found = set(map(_digest_if_readable, tensors))
        changed = found - excluded - (self._previous or found)
        self._previous = found
        carried = changed & self._before_backward
        return {"copies": tuple(found), "changed_copies": tuple(changed), "carried_copies": tuple(carried)}


class StepRecorder:
    """Records the steps of this process."""

    def __init__(self, plan: VerificationPlan, files: RecordFiles) -> None:
        self._plan = plan
        self._files = files
        self._current = _StepActivity()
        self._previous = _StepActivity()
        self._steps: list[int] = []
        """The steps that have led to the current weights, including the steps of earlier processes."""
        self._trigger = FaultTrigger(plan, files, self._steps)
        # The recorder belongs to the thread that creates it.
        self._get_outcomes = functools.cache(lambda: OutcomeRecorder(sampled_steps=plan.steps))
        self._copies: _CopyFinder | None = None
        self._offset = 0
        self._has_new_iterator = False
        self._thread: tuple[int, int] | None = None
        """The process and the thread that train, once a step has shown them. Others may run modules to load data."""

    def attach(self) -> None:
        """Register the hooks."""
        call_module = nn.Module.__call__
        state = threading.local()
        begin_forward = _exclude_from_compilation(self._begin_forward)

        # A global forward pre-hook would not receive keyword arguments.
        @functools.wraps(call_module)
        def call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling() or getattr(state, "is_nested", False):
                return call_module(module, *args, **kwargs)
            begin_forward(module, (args, kwargs))
            state.is_nested = True
            try:
                return call_module(module, *args, **kwargs)
            finally:
                state.is_nested = False

        add_pass_listener(self._begin_pass)
        _CALL_MODULE.replace(lambda _: call)
        add_update_listener(BeforeUpdate.VERIFICATION, self._begin_update)
        add_update_listener(AfterUpdate.VERIFICATION, lambda optimizer: self._get_outcomes().end_update(optimizer))
        add_backward_listener(self._begin_backward)
        STEP_LISTENERS.append(self._end_step)

    def record_end(self) -> None:
        """Record the weights with which the program ends, which it may have replaced after its last step."""
        if self._thread is not None and self._thread[0] == os.getpid():
            self._files.append(RecordKind.END, step=self._steps[-1], weights=_digest_weights(self._previous))

    def _is_training_code(self) -> bool:
        # Activation checkpointing calls layers again in the backward pass. On a GPU, that happens in another thread, so
        # their inputs would count as batches only in the first step of each process.
        return self._thread in (None, (os.getpid(), threading.get_ident())) and not is_backward_running()

    def _begin_pass(self) -> None:
        self._has_new_iterator = self._thread is not None

    def _begin_forward(self, module: nn.Module, inputs: object) -> None:
        """Note the call of an outermost module."""
        if isinstance(module, DistributedDataParallel):
            module = module.module
        # A transform has no parameters, and runs whenever the loader reads ahead.
        if not self._is_training_code() or next(module.parameters(), None) is None:
            return
        activity = self._current
        if torch.is_grad_enabled() and (digest := _combine(_digest_inputs(inputs))):
            activity.batches.append(digest)
            activity.begins_epoch |= self._has_new_iterator
            if not activity.modules and self._thread is not None:
                activity.loaded_batch = digest
        activity.modules[id(module)] = module
        self._has_new_iterator = False

    def _begin_backward(self, tensors: object) -> None:
        if not self._is_training_code():
            return
        if not self._current.has_backward and self._get_outcomes().has_updated:
            self._get_outcomes().discard_step()  # A restore may call the optimizer to create its state.
        self._get_outcomes().add_losses(tensors)
        if not self._current.has_backward:
            self._current.has_backward = True
            if self._copies is not None:
                self._copies.begin_backward()
            self._trigger.note_saves()
            self._trigger.advance(is_step_end=False)

    def _begin_update(self, optimizer: Optimizer) -> None:
        activity = self._current
        self._get_outcomes().begin_update(optimizer)
        activity.optimizers.append(optimizer)
        activity.before_update = _digest_parameters(optimizer)
        rates = (group["lr"] for group in optimizer.param_groups if group.get("lr") is not None)
        activity.rates = [] if is_capturing_graph() else list(map(float, rates))
        if activity.has_backward and not activity.copies:  # A restore may call the optimizer to create its state.
            self._copies = self._copies or _CopyFinder(optimizer)
            if self._copies.optimizer() is optimizer:
                activity.copies = self._copies.find(optimizer)

    def _end_step(self, step: int, heartbeat: Heartbeat) -> None:
        activity = self._previous = self._current
        self._current = _StepActivity()
        if self._thread is None:
            self._begin_process(step, activity.before_update, heartbeat)
        self._thread = (os.getpid(), threading.get_ident())
        step += self._offset
        if len(self._steps) >= self._plan.steps or (self._steps and step <= self._steps[-1]):
            self._stop(step, heartbeat)  # A lower number belongs to a second training call.
        self._trigger.note_saves()
        weights = [weight for optimizer in dict.fromkeys(activity.optimizers) for weight in _list_parameters(optimizer)]
        self._get_outcomes().end_step(step, activity.rates, lambda: weights)
        outcome = next(self._get_outcomes().pop_outcomes(waits=True), StepOutcome(step, ()))
        trained = {id(optimizer): _digest_parameters(optimizer) for optimizer in activity.optimizers}
        self._files.append(
            RecordKind.STEP,
            step=step,
            batches=tuple(activity.batches),
            loaded_batch=activity.loaded_batch,
            weights=_digest_weights(activity),
            trained=_combine(trained.values()),
            losses=tuple(map(repr, outcome.losses)),
            rates=tuple(map(repr, activity.rates)),
            precision=outcome.precision,
            num_later_losses=outcome.num_later_losses,
            gradient_sample=encode_sample(outcome.gradients),
            weight_sample=encode_sample(outcome.weights),
            before_update=activity.before_update,
            after_update=trained[id(activity.optimizers[-1])] if trained else "",
            **activity.copies,
        )
        self._steps.append(step)
        if activity.begins_epoch:
            self._trigger.note_epoch()
        self._trigger.advance(is_step_end=True, weights=weights)

    def _begin_process(self, step: int, before_update: str, heartbeat: Heartbeat) -> None:
        earlier = self._files.read()
        if earlier and earlier[-1].incarnation == get_incarnation():  # This is a later program of a shell line.
            self._steps.append(earlier[-1].step)
            self._stop(step, heartbeat)
        connection = get_connection()
        is_observed = connection is not None and not connection.is_taken_over
        # The observer counts from 1 again if it cannot tell which state a script has loaded.
        if is_observed and step == 1 and earlier and before_update not in ("", earlier[0].before_update):
            self._offset = max((record.step for record in earlier if record.after_update == before_update), default=0)
        self._steps += sorted({record.step for record in earlier if record.step < step + self._offset})
        self._trigger.begin(earlier, heartbeat)

    def _stop(self, step: int, heartbeat: Heartbeat) -> None:
        """Exit without running the rest of the program, which would save or publish an unfinished model."""
        heartbeat.enter(Phase.SAVING)
        if get_rank() == 0:
            report_step(step)
        self._files.append(RecordKind.LIMIT, step=self._steps[-1])
        self._files.wait_for_ranks(RecordKind.LIMIT)
        sys.stdout.flush()
        os._exit(0)


def _exclude_from_compilation(method: Callable[..., Any]) -> Any:
    # torch sets an attribute on the function, which a bound method does not allow.
    return disable_dynamo(lambda *args: method(*args))


def _has_shape(tensor: Tensor, shape: torch.Size | None) -> bool:
    try:
        return tensor.grad_fn is None and all(type(size) is int for size in tensor.shape) and tensor.shape == shape
    except (RuntimeError, ValueError):  # A lazy or nested tensor has none.
        return False


def _digest_inputs(value: object) -> Iterator[str]:
    if isinstance(value, Tensor):
        if value.grad_fn is None and not isinstance(value, nn.Parameter):  # Others depend on the weights.
            yield _digest_if_readable(value)
    elif isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        yield from _digest_inputs([value[key] for key in sorted(value.keys(), key=str)])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _digest_inputs(item)
    elif dataclasses.is_dataclass(value):
        yield from _digest_inputs([getattr(value, field.name, None) for field in dataclasses.fields(value)])


def _digest_weights(activity: _StepActivity) -> tuple[str, ...]:
    named = [pair for module in activity.modules.values() for pair in _list_weights(module)]
    in_modules = {id(tensor) for _, tensor in named}
    for optimizer in activity.optimizers:
        for index, parameter in enumerate(_list_parameters(optimizer)):
            if id(parameter) not in in_modules:
                named.append((f"{type(optimizer).__name__}.params[{index}]", parameter))
    tensors = {id(tensor): tensor for _, tensor in named}
    digests = {key: _digest_if_readable(tensor) for key, tensor in tensors.items()}
    return tuple(f"{name} {digests[id(tensor)]}" for name, tensor in named if digests[id(tensor)])


def _list_weights(root: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield the parameters and persistent buffers. `state_dict` would run hooks, some of which communicate."""
    yield from root.named_parameters(prefix=type(root).__name__)
    for prefix, module in root.named_modules(prefix=type(root).__name__):
        for name, buffer in module.named_buffers(recurse=False):
            if name not in get_non_persistent_names(module):
                yield f"{prefix}.{name}", buffer


def _list_parameters(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _digest_parameters(optimizer: Optimizer) -> str:
    return _combine(map(_digest_if_readable, _list_parameters(optimizer)))


def _digest_if_readable(tensor: Tensor) -> str:
    """Return an empty string for a tensor without values, such as a freed shard or one that is only traced."""
    tensor = getattr(tensor, "ds_tensor", tensor)  # Under ZeRO-3 a parameter is empty, and this is its shard.
    try:
        storages = [part.untyped_storage() for part in list_dense_parts(tensor)]
    except RuntimeError:  # The tensors inside `torch.vmap` have no storage.
        return ""
    has_values = bool(storages) and all(storage.device.type != "meta" and storage.nbytes() for storage in storages)
    return digest_tensor(tensor) if has_values and not is_capturing_graph() else ""


def _combine(digests: Iterable[str]) -> str:
    text = " ".join(filter(None, digests))
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:16] if text else ""
