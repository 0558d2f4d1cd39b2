"""State that is reached through methods instead of attributes, and the objects that a script has registered."""

from __future__ import annotations

import inspect
import io
import operator
import types
from collections.abc import Callable, Mapping, Sequence
from itertools import compress, count
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader
from typing_extensions import override

from disttrain_runtime.errors import UsageError
from disttrain_runtime.recovery.tracking import plain
from disttrain_runtime.recovery.tracking.classes import get_package, is_buffer, is_service
from disttrain_runtime.recovery.tracking.kinds import (
    FRAMEWORKS,
    Adapter,
    Kind,
    classify,
    classify_type,
    is_native_object,
    is_script_module,
    list_members,
)
from disttrain_runtime.system.lookups import allow_changes

_registered: dict[str, object] = {}
_ignored: list[object] = []
_get_mode = operator.attrgetter("training")
_get_requires_grad = operator.attrgetter("requires_grad")


def register_state(**objects: object) -> None:
    """Add objects to the state that is saved and recovered. Call this on every rank, before training starts.

    This is needed only for state that cannot be reached from the model, the loss, the trainer or its callbacks, or that
    the job's status names as not restored. A later call replaces an object of the same name.

    Example:
        register_state(average=average, statistics=statistics)

    Args:
        **objects: Modules, tensors, dicts, lists, random number generators, instances of the script's own classes, or
            any objects with `state_dict` and `load_state_dict`.

    Raises:
        UsageError: An object cannot be restored in place.
    """
    for name, value in objects.items():
        check_restorable("register_state()", name, value)
        _registered[name] = StateDict(value) if has_state_methods(value) and not isinstance(value, nn.Module) else value


def has_state_methods(value: object) -> bool:
    """Return whether an object has `state_dict` and `load_state_dict`, and does not just forward them to its model."""
    return all(inspect.getattr_static(value, name, None) is not None for name in ("state_dict", "load_state_dict"))


def check_restorable(caller: str, name: str, value: object) -> None:
    """Raise `UsageError`, with the name of the calling function, unless a recovery can put an object's state back."""
    is_unreadable = classify(value) in (Kind.VALUE, Kind.ITERATOR, Kind.RESOURCE) or is_native_object(value)
    is_plain = classify(value) is Kind.RESOURCE and plain.is_plain(value) and not plain.is_data(value)
    if is_unreadable and not (is_plain or has_state_methods(value) or isinstance(value, nn.Module)):
        raise UsageError(
            f"{caller} cannot restore {name} in place, because its type is {type(value).__name__}. Keep a number in a "
            "dict, and wrap anything else in an object with state_dict() and load_state_dict()"
        )


def ignore_state(*objects: object) -> None:
    """Declare that objects belong to their process, so that a recovery neither restores nor reports them.

    Use this for state that cannot affect the result, such as a timer or the client of a service. Call it before
    training.

    Args:
        *objects: The objects themselves, and not their names.
    """
    _ignored.extend(objects)


def get_ignored_state() -> Sequence[object]:
    """Return the objects that the script has passed to `ignore_state`."""
    return _ignored


def get_registered_state() -> Mapping[str, object]:
    """Return the objects that the script has passed to `register_state`."""
    return _registered


_COLLECTIVES = ("all_gather", "all_reduce", "gather", "broadcast", "barrier", "full_tensor")


class StateDict(Adapter):
    """An object that is saved through its `state_dict`."""

    def __init__(self, owner: Any) -> None:
        self.owner = owner

    @override
    def read(self) -> Any:
        with allow_changes():
            return self.owner.state_dict()

    @override
    def write(self, state: Any) -> None:
        self.owner.load_state_dict(state)


def has_own_state_dict(cls: type) -> bool:
    """Return whether a class has `state_dict` methods, other than the methods that a framework defines or calls."""
    has_methods = all(callable(getattr(cls, name, None)) for name in ("state_dict", "load_state_dict"))
    # torch's `Stateful` only declares the methods. Apart from loaders, its subclasses usually wrap the whole model.
    bases = (base for base in cls.__mro__ if base.__name__ != "Stateful" or not hasattr(cls, "__iter__"))
    return has_methods and not is_service(cls) and FRAMEWORKS.isdisjoint(map(get_package, bases))


def needs_state_dict(owner: object, is_restored: Callable[[object], bool]) -> bool:
    """Return whether an object has state that its attributes do not show, and it is safe to ask the object for it.

    The methods of an object with a model, an optimizer or a loader may be collectives, and would load these objects
    again.
    """
    code = getattr(getattr(type(owner), "state_dict", None), "__code__", None)
    if code is not None and any(name.startswith(_COLLECTIVES) for name in code.co_names):
        return False
    members = list_members(owner)
    for member in members:
        is_model = issubclass(type(member), nn.Module) and next(member.parameters(), None) is not None
        if is_model or issubclass(type(member), Optimizer | DataLoader):
            return False
    is_empty = len(members) == 1 and not getattr(owner, "__dict__", None)
    return is_empty or any(_has_hidden_state(member) and not is_restored(member) for member in members)


def _has_hidden_state(value: Any) -> bool:
    if issubclass(cls := type(value), io.IOBase):
        return not value.closed and bool(value.readable())
    is_closure = cls is types.FunctionType and bool(value.__closure__) and not is_script_module(value.__module__)
    return is_closure or classify_type(cls) is Kind.ITERATOR or is_buffer(cls) or is_native_object(value)


class ModuleExtraState(Adapter):
    """The result of a module's `get_extra_state`."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    @override
    def read(self) -> Any:
        with allow_changes():
            return self._module.get_extra_state()

    @override
    def write(self, state: Any) -> None:
        self._module.set_extra_state(state)


class Modes(Adapter):
    """The training mode of each module, the parameters that training has frozen or unfrozen, and their strides."""

    def __init__(self, modules: Sequence[nn.Module], parameters: Sequence[Tensor]) -> None:
        self._modules = modules
        self._parameters = parameters
        self._initial = list(map(_get_requires_grad, parameters))
        self._dense = [p for p in parameters if type(p) is nn.Parameter and p.layout is torch.strided]
        self._strides = list(map(Tensor.stride, self._dense))

    @override
    def read(self) -> Any:
        strides = list(map(Tensor.stride, self._dense))
        moved = compress(count(), map(operator.ne, strides, self._strides))
        flags = list(map(_get_requires_grad, self._parameters))
        changed = list(compress(count(), map(operator.ne, flags, self._initial)))
        return {
            "training": "".join(["1" if mode else "0" for mode in map(_get_mode, self._modules)]),
            "frozen": [index for index in changed if not flags[index]],
            "unfrozen": [index for index in changed if flags[index]],
            "strides": [[index, list(self._dense[index].shape), list(strides[index])] for index in moved],
        }

    @override
    def write(self, state: Any) -> None:
        for module, flag in zip(self._modules, state["training"], strict=False):
            module.training = flag == "1"
        flags = dict.fromkeys(state["frozen"], False) | dict.fromkeys(state["unfrozen"], True)
        for index, (parameter, initial) in enumerate(zip(self._parameters, self._initial, strict=True)):
            if parameter.requires_grad != flags.get(index, initial):
                parameter.requires_grad_(flags.get(index, initial))
        for index, shape, stride in state.get("strides", ()):  # The layout decides how a product is rounded.
            weight = self._dense[index]
            if list(weight.shape) == shape and list(weight.stride()) != stride and 0 not in stride:
                weight.data = weight.new_empty_strided(shape, stride).copy_(weight.data)


class ExternalParameters(Adapter):
    """The gradients and the optimizer state of parameters that are trained but are not part of the model.

    DDP does not average their gradients, so they differ between ranks, and `model.zero_grad()` does not clear them.
    """

    def __init__(self, parameters: Sequence[Tensor], get_optimizers: Callable[[], Sequence[Optimizer]]) -> None:
        self._parameters = parameters
        self._get_optimizers = get_optimizers

    @override
    def read(self) -> Any:
        return [(p.grad, [optimizer.state.get(p) for optimizer in self._get_optimizers()]) for p in self._parameters]

    @override
    def write(self, state: Any) -> None:
        for parameter, (gradient, moments) in zip(self._parameters, state, strict=True):
            parameter.grad = gradient
            for optimizer, values in zip(self._get_optimizers(), moments, strict=True):
                if values is not None:
                    optimizer.state[parameter] = values
