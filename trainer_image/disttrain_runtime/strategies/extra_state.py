"""`ExtraState`: the objects of `Task.extra_state`, which are saved, transferred and restored with the model.

Most such objects are small, and every rank has all of them. The exception is a copy of the model, such as the one in
an `AveragedModel`. If the model is partitioned, the copy gets the same layout. Elementwise updates from the model then
need no communication, and no rank holds the whole copy.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import register_module_buffer_registration_hook
from torch.optim.swa_utils import AveragedModel

from disttrain_contract.checkpoint_files import StoredCheckpoint
from disttrain_runtime.checkpoint.restore import assemble
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.load_check import LoadCheck
from disttrain_runtime.recovery.rank_local import load_state
from disttrain_runtime.serialization.structure import collect_tensors
from disttrain_runtime.strategies.parallel.dtensor import get_local_slice, select_local, to_local, to_local_value
from disttrain_runtime.strategies.parallel.shard import ModelShard, unwrap_compiled
from disttrain_runtime.task import Stateful
from disttrain_runtime.torch_compat.modules import convert_own_tensors

logger = logging.getLogger(__name__)

EXTRA_STATE = "extra_state"
"""The key of the state, and therefore the name of its file in a checkpoint."""


class ExtraState:
    """Named objects that change at sync points only, and in the same way on all ranks.

    Args:
        shard: The model before it is partitioned.
        device: The device of this rank.
    """

    def __init__(self, shard: ModelShard, device: torch.device) -> None:
        self._model = unwrap_compiled(shard.model)
        self._is_sharded = shard.is_sharded
        self._device = device
        self._objects: dict[str, Stateful] = {}
        self._copies: list[nn.Module] = []
        self._initial: dict[str, Any] = {}
        """A rank of a sharded model returns to this state if a shard is lost before the first checkpoint."""

    def __bool__(self) -> bool:
        return bool(self._objects)

    @property
    def has_copies(self) -> bool:
        """Whether some object holds a copy of a partitioned model."""
        return self._is_sharded and bool(self._copies)

    def register(self, name: str, value: Stateful) -> None:
        """Add an object. Call this before the first process group.

        Raises:
            TaskError: Its state cannot be saved, or follows a partitioned model in a way that cannot be partitioned.
        """
        self._objects[name] = value
        if isinstance(value, nn.Module):
            self._place_module(value)
        tensors = collect_tensors({EXTRA_STATE: {name: value.state_dict()}})
        if not self._is_sharded:
            return
        own = {tensor.data_ptr() for tensor in self._model.state_dict().values()}
        shapes = {param.shape for param in self._model.parameters() if param.dim()}
        is_module = isinstance(value, nn.Module)
        if any(t.shape in shapes and not (is_module and (t.is_meta or t.data_ptr() in own)) for t in tensors):
            raise TaskError(
                f"Task: extra_state[{name!r}] has tensors of the same shape as the model's parameters, but with "
                "strategy.parallelism a rank has only a part of those. Keep them in a module that contains an "
                "unchanged deep copy of the whole model, such as torch.optim.swa_utils.AveragedModel(model), or "
                "remove strategy.parallelism"
            )
        state = value.state_dict()
        if is_module:
            state = {key: v for key, v in state.items() if not isinstance(v, Tensor) or v.data_ptr() not in own | {0}}
        self._initial[name] = deepcopy(state)

    @contextmanager
    def refuse_unsaved_averages(self) -> Iterator[None]:
        """Raise `TaskError` if the block updates an `AveragedModel` that would start anew in every process."""
        saved: WeakSet[nn.Module] = WeakSet()

        def check(module: nn.Module, name: str, value: Tensor) -> None:
            # Each update assigns the counter, however the task refers to the average. Its constructor creates it.
            is_update = isinstance(module, AveragedModel) and name == "n_averaged" and hasattr(module, name)
            if not is_update or module in saved:
                return
            is_in_model = module in self._model.modules()
            if not is_in_model and value.data_ptr() not in {t.data_ptr() for t in collect_tensors(self.state_dict())}:
                raise TaskError(
                    "Task: an AveragedModel is updated but is not in extra_state, so it would start anew after every "
                    'recovery. Pass it as Task(extra_state={"average": average})'
                )
            saved.add(module)

        with register_module_buffer_registration_hook(check):
            yield

    def _place_module(self, module: nn.Module) -> None:
        """Move a module to the device, except for the copies of the model that `follow_model` allocates."""
        if any(module is other for other in self._model.modules()):
            return
        tensors = _get_tensors(module)
        if (self._is_sharded or any(t.is_meta for t in tensors.values())) and _is_copy(module, self._model):
            self._copies.append(module)
            _replace_tensors(module, tensors, torch.device("meta"))
            return
        if any(t.is_meta for t in chain(module.parameters(recurse=False), module.buffers(recurse=False))):
            raise TaskError(
                f"Task: extra_state has a {type(module).__name__} on the meta device that is not part of a copy of "
                "the whole model, so it gets no values. Build it on the CPU"
            )
        convert_own_tensors(module, lambda tensor: tensor.to(self._device))
        for child in module.children():
            self._place_module(child)

    def follow_model(self) -> None:
        """Give the copies of the model its current layout and values. The previous tensors stay valid."""
        for module in self._copies:
            _replace_tensors(module, _get_tensors(self._model))

    def reset(self, group: Group) -> None:
        """Return to the initial state, once the model has its initial values. Collective."""
        self.follow_model()
        for name, state in self._initial.items():
            self._load_object(name, deepcopy(state))
        if self and not self._is_sharded:
            modules = [value for value in self._objects.values() if isinstance(value, nn.Module)]
            group.broadcast_tensors(t for m in modules for t in m.state_dict().values() if isinstance(t, Tensor))

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's part of the state under `EXTRA_STATE`, or nothing. The tensors are not copies."""
        if not self:
            return {}
        state = {name: value.state_dict() for name, value in self._objects.items()}
        for name, entries in self._iterate_sharded_modules():
            state[name] = {key: to_local_value(value) for key, value in entries.items()}
        return {EXTRA_STATE: state}

    def load_state_dict(self, state: Mapping[str, Any], check: LoadCheck) -> None:
        """Load what `state_dict` or `from_checkpoint` returned, after the model has been loaded.

        Raises:
            TaskError: The saved state does not fit an object.
        """
        saved = state.get(EXTRA_STATE, {})
        if missing := [name for name in self._objects if name not in saved]:
            logger.warning("The checkpoint has no extra state %s, which therefore starts anew.", ", ".join(missing))
            check.not_restored.append(f"extra state that the checkpoint lacks ({', '.join(missing)})")
            self.follow_model()
        for name, target in self._objects.items():
            if name in saved:
                with check.compare(f"{EXTRA_STATE}.{name}", target, saved[name]):
                    self._load_object(name, saved[name])
            elif name in self._initial:
                self._load_object(name, deepcopy(self._initial[name]))

    def to_checkpoint(self, shard: ModelShard) -> dict[str, Any]:
        """Return the state of a sharded model's rank, with the position of each slice in its full tensor."""
        state = self.state_dict()
        for name, entries in self._iterate_sharded_modules():
            converted = state[EXTRA_STATE][name] = {}
            for key, value in entries.items():
                if not isinstance(value, DTensor):
                    if shard.saves_unsharded_tensors:
                        converted[key] = value
                elif (position := get_local_slice(value)) is not None:
                    converted[key] = replace(position, values=to_local(value))
        return state

    def from_checkpoint(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Select this rank's slices from a state with full tensors. This is the inverse of `to_checkpoint`."""
        saved = {name: value for name, value in state.get(EXTRA_STATE, {}).items() if name in self._objects}
        for name, entries in self._iterate_sharded_modules():
            if name not in saved:
                continue
            full = saved[name]
            if key := next(
                (k for k, v in entries.items() if k not in full or _get_shape(full[k]) != _get_shape(v)), None
            ):
                raise _make_mismatch_error(name, f"{key} is missing or has another shape")
            saved[name] = {k: select_local(full[k], v) if _get_shape(v) else full[k] for k, v in entries.items()}
        return {EXTRA_STATE: saved}

    def _iterate_sharded_modules(self) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield the entries of each module's state dict that this rank holds, if the model is sharded."""
        for name, value in self._objects.items() if self._is_sharded else ():
            if isinstance(value, nn.Module):
                yield name, {k: v for k, v in value.state_dict().items() if not getattr(v, "is_meta", False)}

    @torch.no_grad()
    def _load_object(self, name: str, state: Any) -> None:
        target = self._objects[name]
        try:
            if not (self._is_sharded and isinstance(target, nn.Module)):
                load_state(target, state)
                return
            entries = target.state_dict()
            for key, value in state.items():
                if isinstance(value, Tensor):
                    to_local(entries[key]).copy_(value)
            if others := {key: value for key, value in state.items() if not isinstance(value, Tensor)}:
                target.load_state_dict(others, strict=False)
        except torch.OutOfMemoryError:
            raise
        except (KeyError, RuntimeError) as error:
            raise _make_mismatch_error(name, " ".join(str(error).split())) from error


def load_extra_state(checkpoint: str | os.PathLike[str]) -> dict[str, Any]:
    """Return the state dict of each object of `Task.extra_state` by name, with whole tensors on the CPU.

    It works for the checkpoints of every strategy, and reads the whole checkpoint into memory.

    Args:
        checkpoint: A folder such as `checkpoints/step-00000040`.

    Raises:
        ValueError: The checkpoint is damaged.
    """
    folder = Path(checkpoint)
    stored = StoredCheckpoint.open(folder)
    stored.verify(stored.files)
    return dict(assemble((name, (folder / name).read_bytes()) for name in stored.files).get(EXTRA_STATE, {}))


def discard_copied_values(objects: Iterable[object], model: nn.Module) -> None:
    """Move the copies of a model within these objects to the meta device, so that they get the values it loads."""
    own = set(model.modules())
    for root in objects:
        for module in root.modules() if isinstance(root, nn.Module) else ():
            if module not in own and _is_copy(module, model):
                _replace_tensors(module, _get_tensors(module), torch.device("meta"))


def _get_shape(value: Any) -> tuple[int, ...]:
    return tuple(getattr(value, "shape", ()))


def _get_tensors(module: nn.Module) -> dict[str, Tensor]:
    return dict(chain(module.named_parameters(remove_duplicate=False), module.named_buffers(remove_duplicate=False)))


def _is_copy(module: nn.Module, model: nn.Module) -> bool:
    """Return whether a module has the model's tensors, with the same values as far as both have any."""
    ours = _get_tensors(module)
    theirs = _get_tensors(model)
    return ours.keys() == theirs.keys() and all(
        a.shape == b.shape and (a.is_meta or b.is_meta or torch.equal(a, b.to(a)))
        for a, b in ((tensor, theirs[name]) for name, tensor in ours.items())
    )


@torch.no_grad()
def _replace_tensors(module: nn.Module, sources: Mapping[str, Tensor], device: torch.device | None = None) -> None:
    """Replace the module's tensors with copies of `sources`. They keep their dtypes, and tied ones stay tied."""
    copies: dict[int, Tensor] = {}
    for name, previous in _get_tensors(module).items():
        source = sources[name]
        if id(source) not in copies:
            copy = source.detach().to(device=device, dtype=previous.dtype, copy=True)
            is_parameter = isinstance(previous, nn.Parameter)
            copies[id(source)] = nn.Parameter(copy, previous.requires_grad) if is_parameter else copy
        path, _, attribute = name.rpartition(".")
        setattr(module.get_submodule(path), attribute, copies[id(source)])


def _make_mismatch_error(name: str, reason: str) -> TaskError:
    return TaskError(
        f"Task: extra_state[{name!r}] does not fit the saved state: {reason}. Build it as in the earlier run, or give "
        "it another name to start it anew"
    )
