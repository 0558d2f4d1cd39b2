"""`ExtraState`: the objects of `Task.extra_state`, which are saved, transferred and restored with the model.

Every rank has the whole of each object. A copy of the model, such as the one in an `AveragedModel`, is therefore
refused if the model is partitioned.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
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
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.state.stateful import Stateful, load_state
from disttrain_runtime.serialization.structure import collect_tensors
from disttrain_runtime.task.checkpoint.restore import assemble
from disttrain_runtime.task.strategies.parallel.shard import ModelShard, unwrap_compiled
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
        """The copies of the model that were registered without values."""

    def __bool__(self) -> bool:
        return bool(self._objects)

    def register(self, name: str, value: Stateful) -> None:
        """Add an object. Call this before the state is loaded.

        Raises:
            TaskError: Its state cannot be saved, or is a part or a copy of a partitioned model.
        """
        self._objects[name] = value
        tensors = collect_tensors({EXTRA_STATE: {name: value.state_dict()}})
        if self._is_sharded:
            shapes = {param.shape for param in self._model.parameters() if param.dim()}
            is_in_model = isinstance(value, nn.Module) and not set(value.modules()).isdisjoint(self._model.modules())
            if is_in_model or any(tensor.shape in shapes for tensor in tensors):
                raise _make_partition_error(name)
        if isinstance(value, nn.Module):
            self._place_module(value)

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
        has_meta_tensors = any(t.is_meta for t in _get_tensors(module).values())
        if has_meta_tensors and not self._is_sharded and _is_copy(module, self._model):
            self._copies.append(module)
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
        """Give the copies of the model that were on the meta device its current values."""
        for module in self._copies:
            _replace_tensors(module, _get_tensors(self._model))

    def reset(self, group: Group) -> None:
        """Give all ranks the same initial state, once the model has its initial values. Collective."""
        self.follow_model()
        if self and not self._is_sharded:
            modules = [value for value in self._objects.values() if isinstance(value, nn.Module)]
            group.broadcast_tensors(t for m in modules for t in m.state_dict().values() if isinstance(t, Tensor))

    def state_dict(self) -> dict[str, Any]:
        """Return the state under `EXTRA_STATE`, or nothing. The tensors are not copies.

        Raises:
            TaskError: An object has taken up tensors of a partitioned model since it was registered.
        """
        if not self:
            return {}
        state = {name: value.state_dict() for name, value in self._objects.items()}
        if self._is_sharded:
            for name, entries in state.items():
                if any(isinstance(t, DTensor) or t.is_meta for t in collect_tensors({EXTRA_STATE: {name: entries}})):
                    raise _make_partition_error(name)
        return {EXTRA_STATE: state}

    def load_state_dict(self, state: Mapping[str, Any]) -> list[str]:
        """Load a result of `state_dict`, after the model has been loaded, and return the names that it lacks.

        Raises:
            TaskError: The saved state does not fit an object.
        """
        saved = state.get(EXTRA_STATE, {})
        if missing := [name for name in self._objects if name not in saved]:
            logger.warning("The checkpoint has no extra state %s, which therefore starts anew.", ", ".join(missing))
            self.follow_model()
        for name in (name for name in self._objects if name in saved):
            self._load_object(name, saved[name])
        return missing

    def select_registered(self, checkpoint: Mapping[str, Any]) -> dict[str, Any]:
        """Return a checkpoint's extra state without the objects that the task lacks, so that they are not read."""
        saved = checkpoint.get(EXTRA_STATE, {})
        return {EXTRA_STATE: {name: value for name, value in saved.items() if name in self._objects}}

    @torch.no_grad()
    def _load_object(self, name: str, state: Any) -> None:
        try:
            load_state(self._objects[name], state)
        except torch.OutOfMemoryError:
            raise
        except (KeyError, RuntimeError) as error:
            reason = " ".join(str(error).split())
            raise TaskError(
                f"Task: extra_state[{name!r}] does not fit the saved state: {reason}. Build it as in the earlier run, "
                "or give it another name to start it anew"
            ) from error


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
        if isinstance(root, nn.Module):
            for module in root.modules():
                if module not in own and _is_copy(module, model):
                    _replace_tensors(module, _get_tensors(module), torch.device("meta"))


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


def _make_partition_error(name: str) -> TaskError:
    return TaskError(
        f"Task: extra_state[{name!r}] has tensors of the same shape as the model's, as a copy or a part of the model "
        "does. With strategy.parallelism a rank has only a part of the model, and extra_state is not partitioned. "
        "Keep an average of the weights in a frozen submodule of the model, which works without a pipeline, or "
        "remove strategy.parallelism"
    )
