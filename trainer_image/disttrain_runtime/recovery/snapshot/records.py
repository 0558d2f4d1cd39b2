"""`CheckedState`: records the live state of a framework's ranks, and compares the objects with it after every load.

A framework loads its weights and its optimizer itself, and may silently skip some. The digest of a file says nothing
about that. So each checkpoint and each copy in memory includes one `StateRecord` per rank, with checksums of the
objects that were training and with the tracked state that the framework knows nothing about.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import pack_state, unpack_state
from disttrain_runtime.errors import StateMismatchError
from disttrain_runtime.rank.checks import Check, RecoveryChecks
from disttrain_runtime.recovery.rank_state import from_bytes
from disttrain_runtime.recovery.snapshot.carried import CarriedState, Export, checksum_entries
from disttrain_runtime.recovery.snapshot.tracker import StateRoots
from disttrain_runtime.recovery.snapshot.watchers import compute_checksums
from disttrain_runtime.serialization.digests import find_differences, list_dense_parts, summarize_names
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.torch_compat.pytree import tree_leaves

RECORD_FILE = "disttrain_rank_{}"


@dataclass(frozen=True, slots=True, kw_only=True)
class StateRecord:
    """What one rank had at a sync point.

    Attributes:
        weights: The checksums of the parameters and persistent buffers, other than those in `export`.
        optimizer: The checksums of the optimizers' state, by parameter.
        layout: What the checksums depend on: the type of device and, for a sharded model, the number of ranks.
        are_replicas_equal: Whether all ranks had the same parameters.
    """

    export: Export
    weights: dict[str, str]
    optimizer: dict[str, str]
    layout: str
    job_uid: str
    are_replicas_equal: bool

    def state_dict(self, shared: Collection[str] = ()) -> dict[str, Any]:
        """Return the record as nested strings and tensors."""
        return {item.name: getattr(self, item.name) for item in fields(self)} | {
            "export": self.export.state_dict(shared)
        }

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any], base: Export | None = None) -> StateRecord:
        """Invert `state_dict`."""
        return cls(**{**state, "export": Export.from_state_dict(state["export"], base)})


class CheckedState:
    """The records of one training call.

    Attributes:
        carried: The tracked state.
        is_sharded: Whether the ranks hold different parts of the model or of the optimizer.
        are_replicas_equal: Whether the ranks had the same parameters when they were last compared.
    """

    def __init__(self, device: torch.device, job_uid: str, checks: RecoveryChecks, is_sharded: bool = False) -> None:
        self.is_sharded = is_sharded
        self._device = device
        self._job_uid = job_uid
        self._checks = checks
        self.carried = CarriedState(device)
        self.are_replicas_equal = True
        self._roots = StateRoots(models={})
        self._layout = device.type
        self._records: list[StateRecord] = []
        """The record of each rank, after a failure."""
        self._pending: StateRecord | None = None

    def track(self, roots: StateRoots, world_size: int) -> None:
        """Start tracking objects that are set up and have not been trained."""
        self._roots = roots
        self._layout = f"{self._device.type}/{world_size}" if roots.is_sharded else self._device.type
        self.carried.track(roots)

    def list_tensors(self) -> dict[str, list[Tensor]]:
        """Return this rank's part of the weights and the optimizers, whose size is about that of a copy in memory."""
        states = [list(getattr(optimizer, "state", {}).values()) for optimizer in self._list_optimizers()]
        leaves = tree_leaves([self._roots.list_weights(), states, self.carried.list_tensors()])
        return {"state": [part for leaf in leaves if isinstance(leaf, Tensor) for part in list_dense_parts(leaf)]}

    def _list_optimizers(self) -> list[Optimizer]:
        """Return the optimizers, with those inside a wrapper."""
        optimizers = list(self._roots.get_optimizers())
        for optimizer in optimizers:
            inner = (leaf for leaf in tree_leaves(vars(optimizer)) if isinstance(leaf, Optimizer))
            optimizers += [leaf for leaf in inner if leaf not in optimizers]
        return optimizers

    def _take_record(self, *, at_sync_point: bool, with_later_entries: bool = False) -> StateRecord:
        export = self.carried.export(at_sync_point=at_sync_point, with_later_entries=with_later_entries)
        tracker = self.carried.tracker
        carried = {id(tracker.get_value(key)) for key in export.entries} if tracker is not None else set()
        weights = {name: tensor for name, tensor in self._roots.list_weights().items() if id(tensor) not in carried}
        return StateRecord(
            export=export,
            weights=_checksum_values(weights),
            optimizer=self._checksum_optimizers(),
            layout=self._layout,
            job_uid=self._job_uid,
            are_replicas_equal=self.are_replicas_equal,
        )

    def _checksum_optimizers(self) -> dict[str, str]:
        names = {id(tensor): name for name, tensor in self._roots.list_weights().items()}
        return _checksum_values({
            f"{names[id(parameter)]} ({key}{f' of optimizer {index}' if index else ''})": value
            for index, optimizer in enumerate(self._roots.get_optimizers())
            for parameter, state in getattr(optimizer, "state", {}).items()
            if id(parameter) in names and isinstance(state, Mapping)
            for key, value in state.items()
        })  # fmt: skip

    # After a failure

    def roll_back(self, rank: int) -> None:
        """Return to the last sync point, and record what each rank had then. Raises RecoveryError."""
        self.carried.roll_back()
        own = self._take_record(at_sync_point=True)
        exports = self.carried.derive_exports(own.export, rank, self.carried.rows, at_sync_point=True)
        self._records = [replace(own, export=export) for export in exports]

    def describe_missing(self, ranks: list[int] | None = None) -> str:
        """Return which state of these ranks, or of any, only their own checkpoints have, or an empty string."""
        for rank in ranks if ranks is not None else range(len(self._records)):
            if missing := self._records[rank].export.missing:
                return f"only rank {rank} had its value of {summarize_names(missing)}"
        return ""

    def pack_records(self, ranks: Sequence[int]) -> dict[str, Any]:
        """Return the records that `roll_back` has taken for these ranks, or else this rank's of the present moment."""
        records = [self._records[rank] for rank in ranks] if self._records else [self._take_record(at_sync_point=False)]
        first = records[0].export
        exports = [record.export.state_dict(record.export.list_shared(first)) for record in records]
        return {"first": records[0].state_dict(), "exports": dict(zip(ranks, exports, strict=True))}

    def expect_record(self, records: Mapping[str, Any], rank: int) -> None:
        """Keep one of the `pack_records` of an earlier process until `confirm_memory`."""
        first = StateRecord.from_state_dict(records["first"])
        self._pending = replace(first, export=Export.from_state_dict(records["exports"][rank], first.export))

    def confirm_memory(self, *, is_resized: bool) -> None:
        """Restore the tracked state from memory, and check what the client has loaded. Raises StateMismatchError."""
        record = self._pending
        assert record is not None
        self._pending = None
        self.carried.load(replace(record.export, checksums={}) if is_resized else record.export, self._checks)
        self._check_weights(record, record)
        if names := find_differences(record.optimizer, self._checksum_optimizers()):
            raise StateMismatchError(f"the optimizer state of {summarize_names(names)} differs after loading")
        self._checks.add_passed(Check.OPTIMIZER)

    # Checkpoints

    def prepare_save(self, group: Group, *, at_sync_point: bool) -> Callable[[Path], None]:
        """Return a function that writes this rank's record into a checkpoint. Collective."""
        record = self._take_record(at_sync_point=at_sync_point, with_later_entries=True)
        checksums = checksum_entries(record.export.values)
        first = json.loads(group.broadcast_bytes(json.dumps(checksums).encode()))
        shared = [key for key in checksums if not group.is_rank_zero and checksums[key] == first.get(key)]
        return lambda directory: _write_record(directory, group.rank, record, shared)

    def write_all_ranks(self, directory: Path) -> None:
        """Write the records that `roll_back` has taken."""
        for rank, record in enumerate(self._records):
            _write_record(directory, rank, record, record.export.list_shared(self._records[0].export) if rank else [])

    def confirm_checkpoint(self, directory: Path, rank: int, *, is_resized: bool, allows_changes: bool) -> None:
        """Restore the tracked state from a checkpoint, and check what the client has loaded from it.

        Args:
            directory: The checkpoint.
            rank: This rank.
            is_resized: Whether another number of ranks wrote the checkpoint.
            allows_changes: Whether the script may differ from that of an earlier job. Its constants are then kept.

        Raises:
            StateMismatchError: A weight differs from the one that was saved.
        """
        first = _read_record(directory, 0, None)
        if first is None:
            self._checks.add_unchecked(f"the state in {directory.name}, which has no digests")
            return
        record = (_read_record(directory, rank, first) if rank else None) or first
        export = record.export
        if is_resized or record.layout != self._layout or (allows_changes and record.job_uid != self._job_uid):
            export = replace(export, checksums={}, constants={})
        self.carried.load(export, self._checks)
        self.are_replicas_equal = record.are_replicas_equal
        if record.layout != self._layout:
            self._checks.add_unchecked("the weights and the optimizer state, which were saved in another layout")
            return
        self._check_weights(record, first)
        if names := find_differences(record.optimizer, self._checksum_optimizers()):
            self._checks.add_not_restored(f"the optimizer state of {summarize_names(names)}")
        elif self._roots.is_opaque and not record.optimizer:
            self._checks.add_unchecked("the sharded optimizer state")
        else:
            self._checks.add_passed(Check.OPTIMIZER)

    def _check_weights(self, record: StateRecord, first: StateRecord) -> None:
        live = _checksum_values(self._roots.list_weights())
        names = find_differences(record.weights, live)
        # A framework saves the model of rank zero only, which is all that the script would get without disttrain.
        if wrong := [name for name in names if name not in live or first.weights.get(name, live[name]) != live[name]]:
            raise StateMismatchError(f"after loading, the values of {summarize_names(wrong)} are not the saved ones")
        if names:
            self._checks.add_not_restored(f"each rank's own value of {summarize_names(names)}")
        elif self._roots.is_opaque and not all(tensor.numel() for tensor in self._roots.list_weights().values()):
            self._checks.add_unchecked("the weights that the framework keeps outside the model")
        else:
            self._checks.add_passed(Check.WEIGHTS)


def _checksum_values(values: Mapping[str, Any]) -> dict[str, str]:
    leaves = [[value] if isinstance(value, Tensor) else tree_leaves(value) for value in values.values()]
    groups = [[part for leaf in row if isinstance(leaf, Tensor) for part in list_dense_parts(leaf)] for row in leaves]
    numbers = ["".join(f" {leaf}" for leaf in row if isinstance(leaf, int | float)) for row in leaves]
    return {name: a + b for name, a, b in zip(values, compute_checksums(groups), numbers, strict=True)}


def _write_record(directory: Path, rank: int, record: StateRecord, shared: list[str]) -> None:
    """Write a record without the `shared` values, which are in that of rank zero."""
    packed = pack_state(record.state_dict(shared), sys.maxsize)
    assert packed is not None
    (directory / RECORD_FILE.format(rank)).write_bytes(view_bytes(packed))


def _read_record(directory: Path, rank: int, first: StateRecord | None) -> StateRecord | None:
    path = directory / RECORD_FILE.format(rank)
    if not path.is_file():
        return None
    state = unpack_state(from_bytes(path.read_bytes()))
    return StateRecord.from_state_dict(state, first.export if first is not None else None)
