"""Checks the arguments of `protect`, and sorts them into models, optimizers, the loader and other state."""

from __future__ import annotations

import inspect
import numbers
from collections.abc import Iterable, Iterator, Mapping, Sized
from types import FrameType
from typing import Any

from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler
from typing_extensions import override

from disttrain_runtime.errors import UsageError
from disttrain_runtime.recovery.data.digests import digest_contents
from disttrain_runtime.recovery.tracking.adapters import StateDict, check_restorable, has_state_methods
from disttrain_runtime.recovery.tracking.kinds import Kind, classify_type, get_first_item
from disttrain_runtime.training_calls.frames import read_frame
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects, search_objects
from disttrain_runtime.training_calls.loop_common.variables import list_live_names


def is_loader(value: object) -> bool:
    """Return whether an argument is the source of batches. An engine or a model may be iterable too."""
    kind = type(value)
    if issubclass(kind, DataLoader):
        return True
    is_state = issubclass(kind, nn.Module | Iterator | Mapping | Sampler) or has_state_methods(value)
    is_object = classify_type(kind) in (Kind.OBJECT, Kind.FOREIGN, Kind.RESOURCE)
    is_sequence = hasattr(kind, "__getitem__") and isinstance(value, Sized)
    return issubclass(kind, Iterable) and is_object and not (is_state or is_sequence)


def check_arguments(objects: Mapping[str, object]) -> None:
    """Raise `UsageError` unless a recovery could put the objects back."""
    loaders = [name for name, value in objects.items() if is_loader(value)]
    if len(loaders) > 1:
        raise UsageError(
            f"protect() got several loaders ({', '.join(loaders)}). Pass only the training loader. If each step reads "
            "from several, combine them in one object with an __iter__ method"
        )
    for name, value in objects.items():
        if name in loaders:
            continue
        if isinstance(value, Iterator) and not has_state_methods(value):
            raise UsageError(
                f"protect() cannot restore the iterator {name}. Pass the loader itself, and iterate over it inside the "
                "block"
            )
        if isinstance(value, Dataset | Sampler) and not has_state_methods(value):
            raise UsageError(f"protect() got {name}, which is a part of a loader. Pass the DataLoader instead")
        check_restorable("protect()", name, value)
        if _uses_state_dict(value):
            _check_state_methods(name, value)
    if not _search({name: value for name, value in objects.items() if name not in loaders}).models:
        raise UsageError(
            "protect() got no module with trainable parameters. Pass the model, as in protect(model=model)"
        )


def _check_state_methods(name: str, value: Any) -> None:
    for method, arguments in ((value.state_dict, ()), (value.load_state_dict, (None,))):
        try:
            inspect.signature(method).bind(*arguments)
        except TypeError as error:
            raise UsageError(
                f"protect() cannot call {name}.{method.__name__}({'state' if arguments else ''}): {error}. Wrap {name} "
                "in an object whose state_dict() and load_state_dict(state) need no further arguments"
            ) from None
        except ValueError:  # The method of an extension module may have no signature.
            continue


def check_loss(loss: object) -> None:
    """Raise `UsageError` unless this is a valid argument of `end_step`."""
    if loss is None or (loss.numel() == 1 if isinstance(loss, Tensor) else isinstance(loss, numbers.Real)):
        return
    found = f"a tensor of shape {list(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(loss).__name__}"
    raise UsageError(f"the loss of session.end_step() is {found}. Pass a number, a tensor with one element, or nothing")


def _uses_state_dict(value: object) -> bool:
    """Return whether an object is saved through its methods. The runtime copies torch's own objects more exactly."""
    return has_state_methods(value) and not isinstance(value, nn.Module | Optimizer | LRScheduler | GradScaler)


def _search(objects: Mapping[str, object]) -> LoopObjects:
    found = search_objects(dict(objects), objects)
    if not found.models:  # The optimizer is not torch's.
        for path, value in list(found.others.items()):
            if isinstance(value, nn.Module) and any(parameter.requires_grad for parameter in value.parameters()):
                found.models[path] = value
                del found.others[path]
    return found


def sort_arguments(objects: Mapping[str, object], caller: FrameType) -> tuple[LoopObjects, dict[str, object], Any]:
    """Return what the loop trains, the roots of its other state, and its loader or None."""
    found = _search({name: value for name, value in objects.items() if not is_loader(value)})
    # The caller's variables are no state. They tell its calls apart, and show whether a later job has other settings.
    found.variables = read_frame(caller, list_live_names(caller))
    loader = next(filter(is_loader, objects.values()), None)
    # A loader for validation draws a seed when it starts its persistent workers, which must happen only once.
    loaders = {f"the loader {name}": value for name, value in found.variables.items() if isinstance(value, DataLoader)}
    known = {id(value) for value in found.wrappers.values()}
    for path, value in {"the training loader": loader, **loaders}.items():
        if value is not None and id(value) not in known:
            found.wrappers[path] = value
            known.add(id(value))
    special = known | {id(value) for value in (*found.models.values(), *found.optimizers)}
    roots: dict[str, object] = {}
    for name, value in objects.items():
        if id(value) not in special:
            roots[name] = _ChangedState(value) if _uses_state_dict(value) else value
    return found, roots, loader


def may_hold_position(root: object) -> bool:
    """Return whether the loop may take its position from one of the roots of `sort_arguments`."""
    return not isinstance(get_first_item(root), nn.Module | Optimizer | LRScheduler | GradScaler)


def keep_own_state(roots: Mapping[str, object]) -> None:
    """Call no `load_state_dict` again, so that the settings which a trainer has applied since the first call stay."""
    for root in roots.values():
        if isinstance(root, _ChangedState):
            root.is_final = True


def list_owners(roots: Mapping[str, object]) -> dict[str, object]:
    """Return the objects that are saved through their methods, whose attributes are therefore left alone."""
    return {f"{name}.owner": value.owner for name, value in roots.items() if isinstance(value, StateDict)}


class _ChangedState(StateDict):
    """Loads a state a second time only if it has changed.

    A trainer's `load_state_dict` prepares it to start, and may be wrong while it runs. For example, ignite sets the
    epoch to the one before the interrupted epoch, and increments it when it starts.
    """

    def __init__(self, owner: Any) -> None:
        super().__init__(owner)
        self._is_loaded = self.is_final = False

    @override
    def write(self, state: Any) -> None:
        if not self._is_loaded or (not self.is_final and digest_contents(self.read()) != digest_contents(state)):
            super().write(state)
        self._is_loaded = True
