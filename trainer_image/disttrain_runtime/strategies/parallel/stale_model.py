"""Detection of task code that uses `Task.model` while a copy of it is being trained.

Sharding, tensor parallelism and pipelines train a partitioned copy of the model, and a parameter server updates its own
copy of the parameters. Hooks and closures still refer to the original, so they would read old values and their writes
would be lost. Such a use raises `TaskError`.

`StaleModelGuard` replaces the classes of the original's tensors and modules, so they are checked only when a task
uses them. Lists, dicts and configuration objects cannot be intercepted that way, and are compared after each step.
"""

from __future__ import annotations

import copy
import gc
import operator
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from itertools import chain
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from disttrain_runtime.errors import TaskError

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
_ALIAS = frozenset({"data", "detach"})
"""Operations that return the same memory without reading it. `state_dict()` uses them."""
_MUTATORS = frozenset({"__set__", "requires_grad_"})
"""Operations that change a tensor without increasing its version counter."""
_MODULE_INTERNALS = frozenset(vars(nn.Module())) | {"forward", "__dict__", "__class__"}
_REGISTRATIONS = frozenset(name for name in vars(nn.Module) if name.startswith("register_"))
_SCALARS = (bool, int, float, str, type(None), torch.dtype)
_LINK = "_disttrain_link"
_MISSING = object()


def _stale_error(use: str) -> TaskError:
    return TaskError(
        f"Task: a hook, loss, metric or schedule {use}, but with strategy.parallelism the ranks train a partitioned "
        "copy of the model, and the object that was passed as Task.model is not updated. Use the arguments that the "
        "function receives (in an optimizer hook, optimizer.param_groups), return the value from the model's forward "
        "pass, use the optimizer's weight_decay for a weight penalty, or remove strategy.parallelism"
    )


@dataclass(frozen=True, slots=True)
class _TensorLink:
    """Connects a tensor of the original to its counterpart, which is the attribute `key` of `trained`."""

    description: str
    trainable: bool
    trained: nn.Module
    key: str
    original: Tensor

    def is_current(self) -> bool:
        """Return whether the original still has the values of its counterpart."""
        if self.trainable:
            return False
        counterpart: Any = getattr(self.trained, self.key, None)
        if type(counterpart) not in (Tensor, nn.Parameter) or counterpart.is_meta:
            # The values are on other ranks. A forward pass may have changed a buffer, but not a frozen parameter.
            return isinstance(self.original, nn.Parameter)
        return torch.equal(counterpart.to(self.original.device), self.original)


@dataclass(frozen=True, slots=True)
class _ModuleLink:
    """Connects a module of the original to its counterpart."""

    prefix: str
    trained: nn.Module
    snapshots: Mapping[str, tuple[Any, ...]]
    """The attributes of `trained` before its first forward pass."""
    remote: bool
    """Whether the forward pass of this module runs on another pipeline stage."""

    def is_current(self, name: str) -> bool:
        """Return whether the forward passes of the counterpart have left this attribute unchanged."""
        return _is_unchanged(vars(self.trained).get(name, _MISSING), self.snapshots.get(name, (_MISSING,)))

    def may_be_set_elsewhere(self, name: str) -> bool:
        """Return whether a forward pass on another stage may set this attribute, which cannot be checked here."""
        module = self.trained
        if not self.remote or type(module).__module__.startswith("torch.") or name.startswith("__"):
            return False
        guarded = name in module._parameters or name in module._buffers
        return not guarded and _is_placeholder(getattr(module, name, None))


def _list_items(value: Any) -> Collection[Any] | None:
    """Return the contents of a container or of a record such as a configuration, and None for anything else."""
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, (list, tuple, set)):
        return value
    return (
        vars(value).values() if hasattr(value, "__dict__") and not (callable(value) or torch.is_tensor(value)) else None
    )


def _snapshot(value: Any, depth: int = 4) -> tuple[Any, ...]:
    """Return a value followed by everything that it contains, for a comparison by identity."""
    items = (_list_items(value) if depth else None) or ()
    if set(map(type, items)).issubset(_SCALARS):
        return (value, *items)
    return (value, *chain.from_iterable(_snapshot(item, depth - 1) for item in items))


def _is_unchanged(value: Any, snapshot: tuple[Any, ...]) -> bool:
    now = _snapshot(value)
    return len(snapshot) == len(now) and all(map(operator.is_, snapshot, now))


def _list_mutable_attributes(module: nn.Module) -> list[str]:
    return [
        name
        for name, value in vars(module).items()
        if name not in _MODULE_INTERNALS and type(value) is not tuple and _list_items(value) is not None
    ]


def _find_shared_attributes(model: nn.Module) -> set[int]:
    """Return the IDs of mutable attributes to which something outside the model, such as a closure, also refers."""
    values = [vars(module)[name] for module in model.modules() for name in _list_mutable_attributes(module)]
    uses = Counter(map(id, values))
    # An object that only this list refers to shows how many references the counting itself adds.
    values.append(object())
    *counts, overhead = map(sys.getrefcount, values)
    # Each use adds two references, one from its module and one from the list.
    return {
        id(value) for value, count in zip(values, counts, strict=False) if count - overhead + 1 > 2 * uses[id(value)]
    }


def _is_plain_data(value: Any, depth: int = 4) -> bool:
    """Return whether a value consists of scalars only, so that partitioning the model cannot have affected it."""
    if isinstance(value, _SCALARS):
        return True
    items = _list_items(value) if depth else None
    if items is None:
        return False
    return set(map(type, items)).issubset(_SCALARS) or all(_is_plain_data(item, depth - 1) for item in items)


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


def _storage_id(tensor: Tensor) -> int | None:
    return tensor.untyped_storage()._cdata if torch._C._has_storage(tensor) else None


class _GuardedTensor:
    """Mixin for the tensors of the original."""

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        operation, kwargs = _operation_name(func), kwargs or {}
        used = [(t, vars(t)[_LINK]) for t in _find_used_tensors(operation, args, kwargs) if _LINK in vars(t)]
        with torch._C.DisableTorchFunctionSubclass():
            if used and operation in _ALIAS:
                # Unlike `.data`, `detach()` shares the version counter, by which writes are detected below.
                return _guard_tensor(args[0].detach(), used[0][1])
            for _, link in used:
                if not link.is_current():
                    raise _stale_error(f"uses the model's {link.description}")
            versions = [tensor._version for tensor, _ in used]
            result = func(*args, **kwargs)
            for (tensor, link), version in zip(used, versions, strict=True):
                if tensor._version != version or (operation in _MUTATORS and tensor is args[0]):
                    raise _stale_error(f"changes the model's {link.description}")
                for view in _flatten_tensors([result]):
                    if type(view) is Tensor and _storage_id(view) == _storage_id(tensor):
                        _guard_tensor(view, link)
            return result


class _GuardedModule:
    """Mixin for the modules of the original."""

    @override
    def __getattribute__(self, name: str) -> Any:
        link: _ModuleLink = object.__getattribute__(self, "__dict__")[_LINK]
        if name == "training":
            return link.trained.training
        if name == "__reduce_ex__":
            raise _stale_error("copies or pickles the model")
        if name in _REGISTRATIONS:
            raise _stale_error(f"calls the model's {link.prefix}{name}() during training")
        if name in _MODULE_INTERNALS:
            return super().__getattribute__(name)
        if not link.may_be_set_elsewhere(name):
            if _is_plain_data(value := vars(link.trained).get(name, _MISSING)):
                return value
            if link.is_current(name):
                return super().__getattribute__(name)
        raise _stale_error(f"reads the model's attribute {link.prefix + name!r}, which a forward pass may set")

    @override
    def __setattr__(self, name: str, value: Any) -> None:
        link: _ModuleLink = vars(self)[_LINK]
        if not isinstance(value, _SCALARS) or not isinstance(getattr(link.trained, name, None), _SCALARS):
            raise _stale_error(f"replaces the model's attribute {link.prefix + name!r}")
        # A plain setting, such as a dropout rate that follows a schedule, means the same for every partition.
        setattr(link.trained, name, value)
        super().__setattr__(name, value)


@cache
def _make_guarded_class(mixin: type, base: type) -> type:
    return type(base.__name__, (mixin, base), {"__module__": base.__module__})


def _attach(target: Any, mixin: type, link: _TensorLink | _ModuleLink) -> None:
    vars(target)[_LINK] = link
    base: type = type(target)
    object.__setattr__(target, "__class__", _make_guarded_class(mixin, base))


def _detach(target: Any) -> None:
    object.__setattr__(target, "__class__", type(target).__bases__[1])
    del vars(target)[_LINK]


def _guard_tensor(tensor: Tensor, link: _TensorLink) -> Tensor:
    _attach(tensor, _GuardedTensor, link)
    return tensor


def _find_aliases(links: Iterable[_TensorLink]) -> Iterator[tuple[Tensor, _TensorLink]]:
    """Yield tensors that share memory with the original's, such as a `state_dict()` that a closure has kept."""
    # A storage without aliases has two users, the tensor and the Python storage object. Then the heap is not searched.
    storages = {_storage_id(link.original): link for link in links}
    shared = {key: link for key, link in storages.items() if key and torch._C._storage_Use_Count(key) > 2}
    for candidate in gc.get_objects() if shared else ():
        if type(candidate) in (Tensor, nn.Parameter) and (link := shared.get(_storage_id(candidate) or 0)):
            yield candidate, link


class StaleModelGuard:
    """Makes the copies of a model that are trained, and raises `TaskError` where the original is used instead.

    Shapes, dtypes, frozen parameters and constant buffers can still be read. Attributes that hold no tensors, such as
    `training`, a dropout rate or a configuration, are redirected to the copy.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._links: dict[nn.Module, _ModuleLink] = {}
        self._guarded: list[Tensor | nn.Module] = []
        self._depth = 0
        self._shared = _find_shared_attributes(model)
        self._watched: list[tuple[str, Any, tuple[Any, ...]]] = []

    def copy_model(self) -> nn.Module:
        """Return a deep copy of the model. Call this inside `suspended()`.

        Raises:
            TaskError: A parameter has a gradient hook, which a copy would lose.
        """
        for name, parameter in self._model.named_parameters():
            if parameter._backward_hooks or parameter._post_accumulate_grad_hooks:
                raise TaskError(
                    f"Task: the model's parameter {name!r} has a gradient hook, but with strategy.parallelism the "
                    "ranks train a partitioned copy of the model, on which the hook would not run. Change the "
                    "gradients in an optimizer pre-hook through optimizer.param_groups, or remove strategy.parallelism"
                )
        return copy.deepcopy(self._model, {id(state): state for state in _find_hook_state(self._model)})

    def track(self, modules: Sequence[nn.Module], remote: Collection[nn.Module] = ()) -> None:
        """Guard the original from the end of the enclosing `suspended()` block on.

        Args:
            modules: The modules of the copy that is trained, in the order of the original's `modules()`.
            remote: Those of them that run on another pipeline stage.
        """
        self._links = {
            module: _ModuleLink(
                f"{name}." if name else "",
                trained,
                {key: _snapshot(value) for key, value in vars(trained).items() if key not in _MODULE_INTERNALS},
                trained in remote,
            )
            for (name, module), trained in zip(self._model.named_modules(), modules, strict=True)
        }
        # A change to the original never reaches the copy. A change to the copy matters if a closure holds the original.
        watched: dict[int, tuple[str, Any]] = {}
        for module, link in self._links.items():
            for name in _list_mutable_attributes(module):
                original, copied = vars(module)[name], vars(link.trained).get(name)
                if original is not copied:
                    for value in (original, copied) if id(original) in self._shared else (original,):
                        watched.setdefault(id(value), (link.prefix + name, value))
        self._watched = [(name, value, _snapshot(value)) for name, value in watched.values()]

    def check_attributes(self) -> None:
        """Check that the original and the copy still agree on the lists, dicts and objects that the task can reach.

        Raises:
            TaskError: One of them was changed on one side only.
        """
        for name, value, snapshot in self._watched:
            if not _is_unchanged(value, snapshot):
                raise _stale_error(f"shares the model's attribute {name!r}, which has changed during training")

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Allow every use of the original inside the block. Blocks can be nested."""
        self._depth += 1
        while self._guarded:
            _detach(self._guarded.pop())
        try:
            yield
        finally:
            self._depth -= 1
            if not self._depth:
                self._activate()

    def _activate(self) -> None:
        links: dict[int, _TensorLink] = {}
        for module, parent in self._links.items():
            tables: dict[str, Mapping[str, Any]] = {
                "parameter": module._parameters,
                "buffer": module._buffers,
                "tensor": vars(module),
            }
            for kind, tensors in tables.items():
                for key, tensor in tensors.items():
                    if tensor is not None and type(tensor) in (Tensor, nn.Parameter):
                        description = f"{kind} {parent.prefix + key!r}"
                        link = _TensorLink(description, tensor.requires_grad, parent.trained, key, tensor)
                        links.setdefault(id(tensor), link)
        aliases = {id(tensor): (tensor, link) for tensor, link in _find_aliases(links.values())}
        internal = {key: (link.original, link) for key, link in links.items()}
        self._guarded += [_guard_tensor(tensor, link) for tensor, link in (aliases | internal).values()]
        for module, parent in self._links.items():
            if not isinstance(module, torch.jit.ScriptModule):  # Its attributes live in C++.
                _attach(module, _GuardedModule, parent)
                self._guarded.append(module)


def _find_hook_state(model: nn.Module) -> Iterator[Any]:
    """Yield the objects outside the model in which its hooks may record something for a loss or a metric to read.

    `deepcopy` shares a closure with the copy, but it would duplicate the owner of a bound method, a callable object and
    the arguments of a partial.
    """
    internal = {id(part) for part in chain(model.modules(), model.parameters(), model.buffers())}
    for module in model.modules():
        tables = (module._forward_pre_hooks, module._forward_hooks, module._backward_pre_hooks, module._backward_hooks)
        for hook in chain.from_iterable(table.values() for table in tables):
            parts = (hook.func, *hook.args, *hook.keywords.values()) if isinstance(hook, partial) else (hook,)
            owners = (part.__self__ if isinstance(part, MethodType) else part for part in parts)
            yield from (owner for owner in owners if id(owner) not in internal)


class ServerUpdateGuard(TorchFunctionMode):
    """Raises `TaskError` if the current thread uses the model's tensors inside the block.

    A parameter server updates its copy in a thread while the rank trains the model, so the tensors themselves cannot be
    guarded. This mode checks every torch operation instead, and should be entered only around code of the task.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._tensors = {id(t): (name, t) for name, t in chain(model.named_parameters(), model.named_buffers())}

    @override
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        for tensor in _find_used_tensors(_operation_name(func), args, kwargs):
            if id(tensor) in self._tensors:
                raise TaskError(
                    f"Task: an optimizer hook or a schedule uses the model's tensor {self._tensors[id(tensor)][0]!r}, "
                    "but with synchronization.method parameterServer the optimizer updates the server's copy of the "
                    "parameters while the model is being trained. Use optimizer.param_groups in the hook, or choose "
                    "another synchronization.method"
                )
        return func(*args, **kwargs)
