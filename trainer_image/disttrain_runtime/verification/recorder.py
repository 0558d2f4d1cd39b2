"""Records what each step has trained on and has produced, and stops the program after the planned number of steps.

The recorder knows no framework. A batch is what the program passes to an outermost module, and the weights are those of
the modules and optimizers that it has called during the step. Only this rank's shards are read.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from disttrain_contract import env
from disttrain_contract.messages import Progress
from disttrain_contract.stall import Phase
from disttrain_contract.verification import RecordKind, VerificationPlan
from disttrain_runtime.instrumentation.records import get_incarnation, get_rank
from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.rank.heartbeat import STEP_LISTENERS, Heartbeat
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.serialization.digests import digest_tensor, list_dense_parts
from disttrain_runtime.torch_compat.autograd import is_backward_running, is_capturing_graph
from disttrain_runtime.torch_compat.compiler import disable_dynamo
from disttrain_runtime.torch_compat.modules import get_non_persistent_names
from disttrain_runtime.verification.faults import FaultTrigger
from disttrain_runtime.verification.files import RecordFiles


@dataclasses.dataclass(slots=True)
class _StepActivity:
    """What the program has called since the previous step."""

    modules: dict[int, nn.Module] = dataclasses.field(default_factory=dict)
    optimizers: list[Optimizer] = dataclasses.field(default_factory=list)
    batches: list[str] = dataclasses.field(default_factory=list)
    learning_rates: str = ""
    before_update: str = ""


class StepRecorder:
    """Records the steps of this process."""

    def __init__(self, plan: VerificationPlan, files: RecordFiles) -> None:
        self._plan = plan
        self._files = files
        self._trigger = FaultTrigger(plan, files)
        self._current = _StepActivity()
        self._previous = _StepActivity()
        self._steps: list[int] = []
        """The steps that have led to the current weights, including those of earlier processes."""
        self._offset = 0
        self._incarnation = 0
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
            is_training = begin_forward(module, (args, kwargs))
            state.is_nested = True
            try:
                result = call_module(module, *args, **kwargs)
            finally:
                state.is_nested = False
            if is_training:
                self._trigger.kill_if_due()
            return result

        nn.Module.__call__ = call  # type: ignore[method-assign]
        register_optimizer_step_pre_hook(_exclude_from_compilation(self._begin_update))
        STEP_LISTENERS.append(self._end_step)

    def record_end(self) -> None:
        """Record the weights with which the program ends, which it may have replaced after its last step."""
        if self._thread is not None and self._thread[0] == os.getpid():
            self._files.append(RecordKind.END, step=self._steps[-1], weights=_digest_weights(self._previous))

    def _begin_forward(self, module: nn.Module, inputs: object) -> bool:
        """Note the call of an outermost module, and return whether it is part of training."""
        if self._thread not in (None, (os.getpid(), threading.get_ident())):
            return False
        # Activation checkpointing calls layers again in the backward pass. On a GPU, that happens in another thread, so
        # their inputs would count as batches only in the first step of each process.
        if is_backward_running():
            return False
        if isinstance(module, DistributedDataParallel):
            module = module.module
        if next(module.parameters(), None) is None:  # A transform runs whenever the loader reads ahead.
            return False
        self._current.modules[id(module)] = module
        if torch.is_grad_enabled() and (digest := _combine(_digest_inputs(inputs))):
            self._current.batches.append(digest)
        return torch.is_grad_enabled()

    def _begin_update(self, optimizer: Optimizer, *_: object) -> None:
        activity = self._current
        activity.optimizers.append(optimizer)
        activity.before_update = _digest_parameters(optimizer)
        rates = (group["lr"] for group in optimizer.param_groups if group.get("lr") is not None)
        activity.learning_rates = "" if is_capturing_graph() else ", ".join(repr(float(rate)) for rate in rates)

    def _end_step(self, step: int, heartbeat: Heartbeat) -> None:
        self._trigger.kill_if_due()  # The step has called no module.
        activity = self._current
        self._previous = activity
        self._current = _StepActivity()
        self._thread = (os.getpid(), threading.get_ident())
        if self._incarnation != get_incarnation():
            self._begin_incarnation(step, activity.before_update)
        step += self._offset
        if len(self._steps) >= self._plan.steps:
            self._stop(step, heartbeat)
        self._steps.append(step)
        self._files.append(
            RecordKind.STEP,
            step=step,
            batches=tuple(activity.batches),
            weights=_digest_weights(activity),
            learning_rates=activity.learning_rates,
            before_update=activity.before_update,
            after_update=_digest_parameters(activity.optimizers[-1]) if activity.optimizers else "",
        )
        self._trigger.end_step(step, heartbeat)

    def _begin_incarnation(self, step: int, before_update: str) -> None:
        self._incarnation = get_incarnation()
        earlier = self._files.read_steps()
        connection = get_connection()
        is_observed = connection is not None and not connection.is_taken_over
        # The observer counts from 1 again if it cannot tell what a script has loaded.
        if is_observed and step == 1 and earlier and before_update != earlier[0].before_update:
            self._offset = max((record.step for record in earlier if record.after_update == before_update), default=0)
        self._steps = sorted({record.step for record in earlier if record.step < step + self._offset})

    def _stop(self, step: int, heartbeat: Heartbeat) -> None:
        """Exit without running the rest of the program, which would save or publish an unfinished model."""
        heartbeat.enter(Phase.SAVING)
        if get_rank() == 0:  # The status has the time of a recovery only once it has seen a step after the fault.
            connection = get_connection()
            reporter = connection.reporter if connection else Reporter(int(os.environ[env.REPORT_FD]), time.monotonic)
            reporter.report_observation(Progress(step=step))
        self._files.append(RecordKind.LIMIT, step=self._steps[-1])
        self._files.wait_for_ranks(RecordKind.LIMIT)
        sys.stdout.flush()
        os._exit(0)


def _exclude_from_compilation(method: Callable[..., Any]) -> Any:
    # torch sets an attribute on the function, which a bound method does not allow.
    return disable_dynamo(lambda *args: method(*args))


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
