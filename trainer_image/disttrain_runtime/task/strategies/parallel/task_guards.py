"""Detection of task code that needs values of the model which this rank does not have.

A loss, a metric, an optimizer hook or a schedule may reach the model through a closure. A partitioned model gives it
shards of the parameters, and nothing at all for the layers of other pipeline stages. A parameter server updates its own
copy of the parameters. Where that would change the result without an error, or with one that does not name the cause,
these guards raise `TaskError`.
"""

from __future__ import annotations

import inspect
import re
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from itertools import chain
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Counted, Task, get_model_loss
from disttrain_runtime.task.strategies.materialize.tensors import resolve
from disttrain_runtime.torch_compat.lazy import DTENSOR_DISPATCH_MODULE
from disttrain_runtime.torch_compat.modules import BUFFER_TABLE, MODULE_TABLE, PARAMETER_TABLE, TENSOR_TABLES
from disttrain_runtime.torch_compat.tensors import DisableTorchFunctionSubclass, get_gradient_hooks, make_subclass

_METADATA = frozenset({
    "shape", "size", "dim", "ndim", "ndimension", "numel", "nelement", "__len__", "stride", "dtype", "device", "layout",
    "element_size", "itemsize", "nbytes", "requires_grad", "is_leaf", "is_cpu", "is_cuda", "is_meta", "is_sparse",
    "is_floating_point", "is_complex", "is_contiguous", "get_device", "__hash__",
    "empty_like", "zeros_like", "ones_like", "full_like", "rand_like", "randn_like",
    "new_empty", "new_zeros", "new_ones", "new_full", "new_tensor",
})  # fmt: skip
"""Operations whose result does not depend on the values of their first argument."""
_TEMPLATE = frozenset({"to", "type_as", "view_as", "reshape_as", "expand_as"})
"""Operations that use only the shape, dtype or device of their second argument."""
_MODULE_INTERNALS = frozenset(vars(nn.Module())) | frozenset(dir(nn.Module))
_MISSING_VALUES = re.compile(
    r"mixed torch\.Tensor and DTensor|\bmeta (tensor|device)|device meta\b|\bmeta and |and meta\b"
)
"""Matches torch's errors about a whole tensor that meets a shard or a tensor of another stage."""
_GUARD = "_disttrain_guard"


class PartitionGuard:
    """Watches the task's functions while the model is partitioned.

    Attributes:
        is_active: Whether the task's code is running, rather than the model or the runtime.
    """

    def __init__(self, model: nn.Module) -> None:
        """Raise `TaskError` if a parameter has a gradient hook."""
        for name, parameter in model.named_parameters():
            if any(get_gradient_hooks(parameter)):
                raise TaskError(
                    f"Task: the model's parameter {name!r} has a gradient hook, which strategy.parallelism cannot run "
                    "on the whole gradient. Change the gradients in an optimizer pre-hook through "
                    "optimizer.param_groups, or remove strategy.parallelism"
                )
        self._model = model
        self.is_active = False
        self._checked: set[int] = set()

    def wrap_functions(self, task: Task) -> Task:
        """Return the task with a loss and metrics that refuse to use the model's parameters."""
        metrics = {
            name: replace(metric, counts=partial(self._call, metric.counts))
            if isinstance(metric, Counted)
            else partial(self._call, metric)
            for name, metric in task.metrics.items()
        }
        loss = task.loss if task.loss is get_model_loss else partial(self._call, task.loss)
        return replace(task, loss=loss, metrics=metrics)

    def mark_remote(self, modules: Collection[nn.Module]) -> None:
        """Hide the state of the modules that run on another pipeline stage. The next partition undoes this."""
        for name, module in self._model.named_modules():
            if module in modules and not isinstance(module, torch.jit.ScriptModule):
                vars(module)[_GUARD] = self, f"{name}." if name else ""
                module.__class__ = _make_remote_class(type(module))  # type: ignore[arg-type]

    @contextmanager
    def watch_task_code(self) -> Iterator[None]:
        """Run hooks or functions of the task, but not the model, inside this block."""
        was_active = self.is_active
        self.is_active = True
        try:
            with explain_missing_values():
                yield
        finally:
            self.is_active = was_active

    def _call(self, function: Callable[[Any, Any], Tensor], outputs: Any, targets: Any) -> Tensor:
        with self.watch_task_code():
            if id(function) in self._checked:
                result = function(outputs, targets)
            else:  # Checking each operation is slow, so only the first call is checked.
                trainable = [(name, p) for name, p in self._model.named_parameters() if p.requires_grad]
                with torch.compiler.set_stance("force_eager"), _TensorGuard(trainable, _refuse_parameter):
                    result = function(outputs, targets)
                self._checked.add(id(function))
        if isinstance(result, DTensor) or (isinstance(result, Tensor) and result.is_meta):
            _refuse("uses the model's parameters")
        return result


@contextmanager
def explain_missing_values() -> Iterator[None]:
    """Turn torch's errors about a shard or a tensor of another stage that is used like a whole one into `TaskError`."""
    try:
        yield
    except AssertionError as error:
        # DTensor asserts, without a message, that the target of an in-place operation is a DTensor too.
        *_, (frame, _) = traceback.walk_tb(error.__traceback__)
        if not error.args and frame.f_globals.get("__name__") == DTENSOR_DISPATCH_MODULE:
            _refuse("writes a sharded parameter into a whole tensor", error)
        raise
    except (RuntimeError, NotImplementedError) as error:
        if _MISSING_VALUES.search(str(error)):
            _refuse(f"uses the model's parameters outside their own layer ({str(error).splitlines()[0][:160]})", error)
        raise


class _RemoteModule:
    """Mixin for a module whose forward pass runs on another pipeline stage."""

    @override
    def __getattribute__(self, name: str) -> Any:
        attributes = object.__getattribute__(self, "__dict__")
        guard, prefix = attributes[_GUARD]
        if not guard.is_active or name.startswith("__"):
            return super().__getattribute__(name)
        if name in TENSOR_TABLES:
            return {key: _hide_values(tensor, prefix + key) for key, tensor in attributes[name].items()}
        for table in (attributes[PARAMETER_TABLE], attributes[BUFFER_TABLE]):
            if name in table:
                return _hide_values(table[name], prefix + name)
        is_own = (
            name not in _MODULE_INTERNALS and name not in attributes[MODULE_TABLE] and not hasattr(type(self), name)
        )
        if is_own and not type(self).__module__.startswith("torch.") and _is_placeholder(attributes.get(name)):
            _refuse(f"reads the model's attribute {prefix + name!r}, which a forward pass on another stage may set")
        return super().__getattribute__(name)


class _RemoteTensor(Tensor):
    """A tensor on the meta device of which only the shape and the dtype may be used."""

    name_in_model: str

    @classmethod
    @override
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        for tensor in _find_used_tensors(_operation_name(func), args, kwargs or {}):
            if isinstance(tensor, _RemoteTensor):
                _refuse_parameter(tensor.name_in_model)
        with DisableTorchFunctionSubclass():
            return func(*args, **(kwargs or {}))


def _hide_values(tensor: Tensor | None, name: str) -> Tensor | None:
    if tensor is None or not tensor.is_meta:
        return tensor
    hidden = make_subclass(_RemoteTensor, tensor, tensor.requires_grad)
    hidden.name_in_model = name
    return hidden


@cache
def _make_remote_class(base: type) -> type[nn.Module]:
    return type(base.__name__, (_RemoteModule, base), {"__module__": base.__module__})


class _TensorGuard(TorchFunctionMode):
    """Calls `refuse` with a tensor's name if the current thread uses its values inside the block."""

    def __init__(self, tensors: Iterable[tuple[str, Tensor]], refuse: Callable[[str], None]) -> None:
        super().__init__()
        self._tensors = {id(tensor): (name, tensor) for name, tensor in tensors}
        self._refuse = refuse

    @override
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        for tensor in map(resolve, _find_used_tensors(_operation_name(func), args, kwargs)):
            if id(tensor) in self._tensors:
                self._refuse(self._tensors[id(tensor)][0])
        return func(*args, **kwargs)


def watch_tensors(tensors: Iterable[tuple[str, Tensor]], on_use: Callable[[str], None]) -> TorchFunctionMode:
    """Return a context that calls `on_use` with the name of each of these tensors whose values an operation uses."""
    return _TensorGuard(tensors, on_use)


def make_server_update_guard(model: nn.Module) -> TorchFunctionMode:
    """Return a context that raises `TaskError` if the current thread uses the model's tensors.

    A parameter server updates its copy in a thread while the rank trains the model. The context checks every torch
    operation, and should be entered only around code of the task.
    """
    return _TensorGuard(chain(model.named_parameters(), model.named_buffers()), _refuse_on_server)


def _refuse_on_server(name: str) -> NoReturn:
    raise TaskError(
        f"Task: an optimizer hook or a schedule uses the model's tensor {name!r}, but with synchronization.method "
        "parameterServer the optimizer updates the server's copy of the parameters while the model is being trained. "
        "Use optimizer.param_groups in the hook, or choose another synchronization.method"
    )


def _refuse_parameter(name: str) -> NoReturn:
    _refuse(f"uses the model's tensor {name!r}")


def _refuse(use: str, cause: Exception | None = None) -> NoReturn:
    frames = chain(
        traceback.walk_stack(inspect.currentframe()), traceback.walk_tb(cause.__traceback__ if cause else None)
    )
    if any(frame.f_code.co_name == "generate" for frame, _ in frames):
        raise TaskError(
            "Task: generate() needs the whole model, but with strategy.parallelism a rank has only a part of it. With "
            "a pipeline, export a checkpoint with `disttrain export`, and generate from that. With shard or tensor, "
            "call generate() in on_evaluation, with the same inputs on all ranks"
        ) from cause
    raise TaskError(
        f"Task: a hook, callback, loss, metric or schedule {use}, but with strategy.parallelism a rank has only a part "
        "of the model. Return the value from the model's forward pass, use the optimizer's weight_decay for a weight "
        "penalty, keep an average of the weights in a submodule of the model, or remove strategy.parallelism"
    ) from cause


def _is_placeholder(value: Any) -> bool:
    """Return whether a value looks like one that a forward pass fills in, such as `self.aux_loss = 0.0`."""
    return value is None or isinstance(value, Tensor) or (type(value) in (int, float, list, dict) and not value)


def _operation_name(func: Any) -> str:
    name: str = getattr(func, "__name__", "")
    return getattr(func.__self__, "__name__", name) if name == "__get__" else name


def _flatten_tensors(values: Iterable[Any]) -> Iterator[Tensor]:
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, (list, tuple)):
            yield from _flatten_tensors(value)


def _find_used_tensors(operation: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[Tensor]:
    """Yield the arguments of a torch operation whose values it reads or writes."""
    if operation in _METADATA:
        return _flatten_tensors(args[1:])
    return _flatten_tensors(args[:1] if operation in _TEMPLATE else chain(args, kwargs.values()))
