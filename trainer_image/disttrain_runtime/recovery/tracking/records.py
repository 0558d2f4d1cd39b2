"""`CheckedState`: records the live state of a framework's ranks, and compares the objects with it after every load.

A framework loads its weights and its optimizer itself, and may silently skip some. The digest of a file says nothing
about that. So each checkpoint and each snapshot includes one `StateRecord` per rank, with checksums of the
objects that were training and with the tracked state that the framework knows nothing about. A checkpoint also gets
the optimizers if the framework would not restore them exactly, and each rank's own ones and weights if they differ.
"""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain_contract.checkpoint_files import MODEL_KEY, RECORD_PREFIX
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.checkpoint.tensor_source import LIVE_TENSORS, TensorSource
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import split_state, unpack_state
from disttrain_runtime.errors import EntrypointError, RecoveryError, StateMismatchError
from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.checks import Check, Deviation, RecoveryChecks
from disttrain_runtime.recovery.snapshots.state_file import StateFile, build_state_file
from disttrain_runtime.recovery.state.buffers import describe_buffers, describe_lost_buffers
from disttrain_runtime.recovery.state.rank_state import from_bytes
from disttrain_runtime.recovery.tracking.carried import CarriedState, Export, checksum_entries, infer_kind
from disttrain_runtime.recovery.tracking.optimizers import OptimizerState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.recovery.tracking.untracked import LOST_SET_UP
from disttrain_runtime.serialization.digests import (
    DEVICE_DIGEST_VERSION,
    digest_state,
    find_differences,
    start_checksums,
    start_state_digests,
    summarize_names,
)
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.serialization.parts import identify_view, list_dense_parts, list_parts_of_each
from disttrain_runtime.serialization.places import set_own_device
from disttrain_runtime.serialization.records import check_version
from disttrain_runtime.torch_compat.pytree import tree_leaves

MIN_FROZEN_BYTES = 16 * 1024 * 1024
"""Fewer frozen weights are copied, because that is cheap and a set-up without a seed would build others."""
RECORD_VERSION = 1
"""The version of `StateRecord`. Increase it with a change to its required fields, `Export` or the optimizers."""
LOCAL_STEPS_STATE = "the state of local steps"
"""The name under which the state of modelAveraging or diLoCo is tracked in a script."""
RECORD_FILE = RECORD_PREFIX + "rank_{}"
TENSORS_FILE = RECORD_PREFIX + "tensors_{}"
"""The optimizers and any weights that the framework's files lack, of one rank or of "all"."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StateRecord:
    """The record of one rank's state at a sync point.

    Attributes:
        weights: The checksums of the parameters and persistent buffers, other than the ones in `export`.
        buffers: The result of `describe_buffers`, as JSON.
        optimizer: The checksums of the optimizers' state, by parameter.
        client: The checksums of the result of `StateRoots.read_state`.
        is_client_plain: Whether that has no tensor subclass, which a client converts, so that no source is exact.
        layout: The settings that the checksums depend on: the type of device, the version of its digest and, for a
            sharded model, the number of ranks.
        are_replicas_equal: Whether all ranks had the same parameters.
        are_optimizers_equal: See `CheckedState`.
        has_trained: Likewise.
        is_scale_falling: Likewise.
        frozen: The weights that are still as the set-up has built them, and that a snapshot leaves out.
        attempt: See `CheckedState`.
        is_optimizer_complete: Whether all of the optimizers' state could be saved.
        file_mark: The result of `ScriptFiles.capture`.
        lineage: The result of `Lineage.encode`.
    """

    export: Export
    weights: dict[str, str]
    buffers: str = "{}"
    optimizer: dict[str, str]
    client: dict[str, str] = field(default_factory=dict)
    is_client_plain: bool = True
    layout: str
    job_uid: str
    are_replicas_equal: bool
    are_optimizers_equal: bool = True
    has_trained: bool = True
    is_scale_falling: bool = False
    frozen: list[str] = field(default_factory=list)
    attempt: str = ""
    is_optimizer_complete: bool = True
    file_mark: str = ""
    lineage: str = ""

    @property
    def incomplete(self) -> list[str]:
        """The descriptions of the lost state without which training would compute something else."""
        return [text for text, kind in self.export.losses.items() if kind is Deviation.INCOMPLETE]

    def state_dict(self, shared: Collection[str] = ()) -> dict[str, Any]:
        """Return the record as nested strings and tensors."""
        state = {item.name: getattr(self, item.name) for item in fields(self)}
        return state | {"version": RECORD_VERSION, "export": self.export.state_dict(shared)}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any], base: Export | None = None) -> StateRecord:
        """Invert `state_dict`.

        Raises:
            StateVersionError: Another release has saved the record.
        """
        check_version("the record of the training state", state, RECORD_VERSION)
        values = {item.name: state[item.name] for item in fields(cls) if item.name in state}
        values["export"] = Export.from_state_dict(state["export"], base)
        return cls(**values)


StartChecksums = Callable[[], Callable[[], dict[str, Any]]]
"""Reads the live state, except for the tensors of `defer_reads`. Its result returns the missing fields of a record."""


@dataclass(frozen=True, slots=True)
class PackedRecord:
    """One rank's record and optimizers, without the checksums.

    Attributes:
        state: The input of `add_checksums`.
        references: A reference for the view of each frozen weight to leave out.
        frozen: The names of those weights. The field "frozen" among the checksums must confirm them.
    """

    state: dict[str, Any]
    references: dict[Hashable, str]
    frozen: list[str]
    start_checksums: StartChecksums


def add_checksums(packed: Mapping[str, Any], checksums: Mapping[str, Any]) -> dict[str, Any]:
    """Return the argument for `CheckedState.load`, given `PackedRecord.state` and the missing fields of its record."""
    return {**packed, "record": {**packed["record"], **checksums}}


@dataclass(frozen=True, slots=True)
class _EntryChecksums:
    """The checksum of each tracked value of a rank, by its key."""

    values: dict[str, str]


class CheckedState:
    """The records of one training call.

    Attributes:
        carried: The tracked state.
        is_sharded: Whether the ranks hold different parts of the model or of the optimizer.
        are_replicas_equal: Whether the ranks had the same parameters when they were last compared.
        are_optimizers_equal: Whether no comparison has found that the replicas have different optimizer state.
        has_local_steps: Whether the job's strategy lets the replicas differ, so that they are never compared.
        has_trained: Whether the weights had changed by the last comparison, so that their agreement means something.
        is_scale_falling: Whether `GradScaler` had skipped the update before the last check on any rank.
        is_restored: Whether the client has let the session restore and check the state.
        optimizers: The state of the optimizers, after `track`.
        attempt: Identifies this call of this process in the records that it writes.
        restored_attempt: The `attempt` of the record that it has loaded, or an empty string.
        restored_file_mark: The `file_mark` of that record.
        restored_lineage: Its `lineage`.
        encode_lineage: Returns the `lineage` for a new record.
    """

    def __init__(
        self,
        device: torch.device,
        code_id: str,
        checks: RecoveryChecks,
        is_sharded: bool = False,
        *,
        adds_optimizers: bool = False,
        num_shards: int = 1,
        omits_frozen: bool = True,
    ) -> None:
        """Prepare the records.

        Args:
            code_id: The value of `JobIdentity.code_id`, which a record has as its `job_uid`.
            adds_optimizers: Whether each checkpoint gets the optimizers.
            num_shards: How many ranks, counted from rank zero, save the result of `StateRoots.read_state`.
            omits_frozen: Whether snapshots may leave out frozen weights.
        """
        self._num_shards = num_shards
        self._adds_optimizers = adds_optimizers
        self.is_sharded = is_sharded
        self._device = device
        set_own_device(device)
        self._code_id = code_id
        self._checks = checks
        self.carried = CarriedState(device)
        self.are_replicas_equal = self.are_optimizers_equal = True
        self.is_restored = self.has_local_steps = self.has_trained = self.is_scale_falling = False
        self.attempt = secrets.token_hex(8)
        self.restored_attempt = self.restored_file_mark = self.restored_lineage = ""
        self.encode_lineage: Callable[[], str] = str
        self.check_origin: Callable[[StateRecord], bool] = lambda _: False
        """Returns whether the user continues the state of a record with other code or settings. The script's constants
        are then kept."""
        """Returns whether an edit of a mounted file has changed the settings since the state with a lineage."""
        self.optimizers: OptimizerState | None = None
        self._roots = StateRoots(models={})
        self._placement = device.type
        self._first_test_step = self._next_test_step = 0
        self._omits_frozen = omits_frozen
        self._frozen: dict[str, str] = {}
        self._misfit = Deviation.INCOMPLETE
        """The kind of a saved value that the last load could not put in place. The user may have edited the script."""
        self._unchanged: list[str] = []
        self._weights: dict[str, Tensor] = {}

    def track(self, roots: StateRoots, world_size: int) -> None:
        """Start tracking objects that are set up and have not been trained."""
        self._roots = roots
        describe_buffers(roots.models)  # This notes the initial ones.
        self._placement = f"{self._device.type}/{world_size}" if roots.is_sharded else self._device.type
        self.optimizers = OptimizerState(roots, self._device)
        self.carried.track(roots, self.optimizers)
        if LOCAL_STEPS_STATE in roots.objects and world_size > 1:
            self.has_local_steps, self.are_replicas_equal, self.are_optimizers_equal = True, False, False

    def list_models(self) -> list[torch.nn.Module]:
        """Return the client's models, after `track`."""
        return list(self._roots.models.values())

    def list_optimizers(self) -> Sequence[torch.optim.Optimizer]:
        """Return the client's optimizers, after `track`."""
        return self._roots.get_optimizers()

    def release(self) -> None:
        """Stop tracking, and drop all references to the objects and all copies of them."""
        self._roots = StateRoots(models={})
        self.carried = CarriedState(self._device)
        self.optimizers = None
        self._weights = {}

    @property
    def _layout(self) -> str:
        layout = self._placement + self._roots.describe_layout()
        if self._device.type != "cpu":
            layout += f" digest-{DEVICE_DIGEST_VERSION}"
        return layout

    @property
    def is_testable(self) -> bool:
        """Whether `find_problems` sees all of the state."""
        return self.optimizers is not None and not self._roots.is_opaque

    def find_problems(self, step: int) -> list[tuple[str, str, Deviation]]:
        """Return the state that would not survive a save and a load, each with a fix for the user and its kind."""
        if self.optimizers is None:
            return []
        for_optimizer = "Keep only tensors, numbers and plain objects in the optimizer"
        for_others = (
            "Keep it in an object with state_dict() and load_state_dict() and pass that to "
            "disttrain_runtime.register_state(), or to ignore_state() if it cannot affect the result"
        )
        is_full = step >= self._next_test_step  # The test takes as long as the rest of a small snapshot.
        if is_full:
            self._first_test_step = self._first_test_step or step
            self._next_test_step = 2 * step - self._first_test_step + 1
        in_optimizers = self.optimizers.find_problems(is_full=is_full) if self.is_testable else []
        for_additions = "Add them before training starts, and let them take effect from the step that you choose"
        problems = [(lost, for_optimizer, infer_kind(lost)) for lost in in_optimizers]
        if self.is_sharded and not self._adds_optimizers:  # The framework's own loader reads such a checkpoint.
            buffers = describe_buffers(self._roots.models).items()
            if names := [name for name, (old, new) in buffers if old.partition("[")[1:] != new.partition("[")[1:]]:
                problems.append((*describe_lost_buffers(names), Deviation.INCOMPLETE))
        return problems + [
            (lost, for_additions if lost.startswith(LOST_SET_UP) else for_others, kind)
            for lost, kind in self.carried.find_problems(step).items()
        ]

    def _take_record(self, *, with_client: bool = True) -> StateRecord:
        record, start = self._start_record(with_client=with_client)
        return replace(record, **start()())

    def _start_record(self, *, with_client: bool = True, is_full: bool = True) -> tuple[StateRecord, StartChecksums]:
        """Return the record without the fields that need a pass over the weights, and a function that starts it."""
        export = self.carried.export()
        lost = self.optimizers.find_problems(is_full=is_full) if self.optimizers and self.is_testable else []
        export = export.add_losses({text: infer_kind(text) for text in lost})
        tracker = self.carried.tracker
        carried = {id(tracker.get_value(key)) for key in export.entries} if tracker is not None else set()
        weights = {name: tensor for name, tensor in self._roots.list_weights().items() if id(tensor) not in carried}
        client = self._roots.read_state() if with_client else {}
        record = StateRecord(
            export=export,
            weights={},
            buffers=json.dumps(describe_buffers(self._roots.models)),
            optimizer={},
            is_client_plain=all(type(x.detach()) is Tensor for x in tree_leaves(client) if isinstance(x, Tensor)),
            layout=self._layout,
            job_uid=self._code_id,
            are_replicas_equal=self.are_replicas_equal,
            are_optimizers_equal=self.are_optimizers_equal,
            has_trained=self.has_trained,
            is_scale_falling=self.is_scale_falling,
            frozen=[name for name in self._unchanged if name in weights],
            attempt=self.attempt,
            is_optimizer_complete=not lost,
            file_mark=script_files.current.capture(),
            lineage=self.encode_lineage(),
        )
        return record, partial(self._start_checksums, weights, client)

    def _start_checksums(
        self, weights: Mapping[str, Tensor], client: Mapping[str, Any]
    ) -> Callable[[], dict[str, Any]]:
        read_weights, read_client = _start_checksum_values(weights), start_state_digests(client)
        read_optimizers = self.optimizers.start_checksums() if self.optimizers is not None else dict
        frozen = self._frozen

        def finish() -> dict[str, Any]:
            checksums = read_weights()
            unchanged = [name for name, checksum in frozen.items() if checksums.get(name) == checksum]
            return {"weights": checksums, "optimizer": read_optimizers(), "client": read_client(), "frozen": unchanged}

        return finish

    def _checksum_optimizers(self) -> dict[str, str]:
        return self.optimizers.compute_checksums() if self.optimizers is not None else {}

    # Snapshots

    def record_frozen(self) -> None:
        """Take the frozen parameters for ones that the set-up builds again in each process, if they are large."""
        weights = self._roots.list_weights() if self._omits_frozen and self._roots.omits_frozen else {}
        frozen = {name: w for name, w in weights.items() if isinstance(w, torch.nn.Parameter) and not w.requires_grad}
        if sum(part.nbytes for weight in frozen.values() for part in list_dense_parts(weight)) >= MIN_FROZEN_BYTES:
            self._frozen = _checksum_values(frozen)

    def find_frozen(self, reference: str) -> Tensor:
        """Return the live tensor for a reference of `start_packing`."""
        self._weights = self._weights or self._roots.list_weights()
        name, _, index = reference.rpartition("#")
        return list_dense_parts(self._weights[name])[int(index)].as_subclass(Tensor)

    def compare_frozen(self) -> None:
        """Find the frozen weights that are still as the set-up has built them, so that snapshots leave them out."""
        weights = self._roots.list_weights() if self._frozen else {}
        checksums = _checksum_values({name: weights[name] for name in self._frozen if name in weights})
        self._unchanged = [name for name, checksum in checksums.items() if self._frozen[name] == checksum]

    def start_packing(self) -> PackedRecord:
        """Return this rank's record and optimizers, without the frozen weights of the last `compare_frozen`."""
        assert self.optimizers is not None
        optimizers = self.optimizers.state_dict()
        record, start = self._start_record(is_full=False)
        weights = self._roots.list_weights() if record.frozen else {}
        references = {
            view: f"{name}#{index}"
            for name in record.frozen
            for index, part in enumerate(list_dense_parts(weights[name]))
            if (view := identify_view(part)) is not None
        }
        return PackedRecord({"record": record.state_dict(), "optimizers": optimizers}, references, record.frozen, start)

    def load(self, packed: Mapping[str, Any], *, is_resized: bool, can_refuse: bool) -> None:
        """Load the result of `add_checksums`, and compare it and the client's weights with the record.

        Args:
            packed: This rank's result of `add_checksums`, or a replica's if the group has grown.
            is_resized: Whether the group had another size.
            can_refuse: Whether there is another source.

        Raises:
            RecoveryError: The load has not reached the live objects.
        """
        assert self.optimizers is not None
        record = StateRecord.from_state_dict(packed["record"])
        is_changed = self.check_origin(record)
        self._weights = {}
        if is_resized and not (record.are_replicas_equal and record.are_optimizers_equal):
            lost = "each rank's own weights and optimizer state in a group of another size"
            self._checks.add_not_restored(lost, Check.WEIGHTS, Check.OPTIMIZER, kind=Deviation.CHOSEN)
        self.optimizers.load_state_dict(packed["optimizers"])
        export = replace(record.export, checksums={}) if is_resized else record.export
        if is_changed:
            export, can_refuse = replace(export, checksums={}, constants={}), False
        self._load_record(record, export, is_changed=is_changed, is_resized=is_resized)
        self._check_weights(record, record, omitted=record.frozen)
        is_optimizer_equal = self._check_client(record, allows_changes=is_changed)
        if not is_optimizer_equal and can_refuse and record.is_client_plain and not is_resized:
            raise StateMismatchError("the optimizer state differs after loading")
        if names := find_differences(record.optimizer, self._checksum_optimizers()):
            problem = f"the optimizer state of {summarize_names(names)}"
            if can_refuse and not record.export.not_restored:
                raise StateMismatchError(f"{problem} differs after loading")
            self._checks.add_not_restored(problem, Check.OPTIMIZER, kind=self._classify_optimizer(record))
        elif is_optimizer_equal:
            self._checks.add_passed(Check.OPTIMIZER)

    def _classify_optimizer(self, record: StateRecord) -> Deviation:
        """Return the kind of a difference in the optimizers, which the record may have explained already."""
        if record.is_optimizer_complete or record.incomplete:
            return self._misfit
        return Deviation.REPORTING

    def _load_record(self, record: StateRecord, export: Export, *, is_changed: bool, is_resized: bool) -> None:
        self._misfit = Deviation.INCOMPLETE
        if is_changed:
            self._misfit = Deviation.CHOSEN
        if LOCAL_STEPS_STATE in export.entries and LOCAL_STEPS_STATE not in self._roots.objects:
            raise EntrypointError(
                "the saved state is from a run with modelAveraging or diLoCo, whose replicas differ, and DDP would "
                "never make them equal again. It is kept. Use one of these methods with several workers, or start a "
                "new job from its model"
            )
        self._check_buffers(record)
        self.carried.load(export, self._checks, self._misfit, is_resized=is_resized)
        if is_resized and (tracker := self.carried.tracker) is not None and tracker.loaded_data:
            names = [tracker.describe(key) for key in sorted(tracker.loaded_data)]
            self._checks.add_unchecked(f"{summarize_names(names)}, which may be the share of a rank in the old group")
            self._checks.digest_copied_data = tracker.shares.digest_copies
        self.restored_attempt = record.attempt
        self.restored_file_mark = record.file_mark
        self.restored_lineage = record.lineage
        if not record.is_optimizer_complete:
            self._checks.add_failed(Check.OPTIMIZER)
        self.are_replicas_equal = record.are_replicas_equal and not self.has_local_steps
        self.are_optimizers_equal = record.are_optimizers_equal and not self.has_local_steps
        self.has_trained, self.is_scale_falling = record.has_trained, record.is_scale_falling
        if self._omits_frozen and record.layout == self._layout:
            self._frozen = {name: record.weights[name] for name in record.frozen}

    # Checkpoints

    def prepare_save(
        self, group: Group, packed: Mapping[str, Any] | None = None, source: TensorSource = LIVE_TENSORS
    ) -> Callable[[], dict[str, CheckpointFile]]:
        """Return a function that builds the files with this rank's record and optimizers. Collective.

        Args:
            group: The ranks.
            packed: The result of `add_checksums`, if nothing has changed since then.
            source: Reads the tensors.
        """
        with_client = group.rank < self._num_shards
        record = StateRecord.from_state_dict(packed["record"]) if packed else self._take_record(with_client=with_client)
        record = record if with_client else replace(record, client={}, is_client_plain=True)
        checksums = checksum_entries(record.export.values)
        first = group.broadcast(_EntryChecksums(checksums)).values
        shared = [key for key in checksums if not group.is_rank_zero and checksums[key] == first.get(key)]
        is_plain = not group.all_reduce_max([not self._is_plain])[0]

        def build() -> dict[str, CheckpointFile]:
            prefix, tensors = split_state(record.state_dict(shared))
            files = {RECORD_FILE.format(group.rank): CheckpointFile([prefix, *map(source.build_part, tensors)])}
            is_own = self.has_own_tensors or (self.is_sharded and not is_plain)
            if is_own or (group.is_rank_zero and not is_plain):
                name = TENSORS_FILE.format(group.rank if is_own else "all")
                files[name] = build_state_file(self._pack_tensors(packed), source)
            return files

        return build

    @property
    def has_own_tensors(self) -> bool:
        """Whether the replicas have different weights or optimizers, so that the files of one cannot restore all."""
        return self.is_testable and not (self.are_replicas_equal and self.are_optimizers_equal)

    @property
    def _is_plain(self) -> bool:
        return (
            self.optimizers is None or not self.is_testable or (not self._adds_optimizers and self.optimizers.is_plain)
        )

    def _pack_tensors(self, packed: Mapping[str, Any] | None) -> PackedState:
        assert self.optimizers is not None
        weights = {} if self.are_replicas_equal else self._roots.list_weights()
        # The tracker carries the buffers that the model may not have in this form when these are loaded.
        changed = {name for name, (old, new) in describe_buffers(self._roots.models).items() if old != new}
        return PackedState({
            "optimizers": packed["optimizers"] if packed else self.optimizers.state_dict(),
            "weights": {name: list_dense_parts(tensor) for name, tensor in weights.items() if name not in changed},
        })  # fmt: skip

    def confirm_checkpoint(self, directory: Path, rank: int, *, is_resized: bool) -> None:
        """Restore the tracked state from a checkpoint, and check the state that the client has loaded from it.

        Args:
            directory: The checkpoint.
            rank: This rank.
            is_resized: Whether another number of ranks wrote the checkpoint.

        Raises:
            StateMismatchError: A weight differs from the one that was saved.
        """
        first = _read_record(directory, 0, None)
        if first is None:
            self._checks.add_unchecked(f"the state in {directory.name}, which has no digests")
            return
        record = (_read_record(directory, rank, first) if rank else None) or first
        export = record.export
        is_changed = self.check_origin(record)
        if is_resized or record.layout != self._layout or is_changed:
            export = replace(export, checksums={}, constants={})
        if self._roots.is_tracked and (path := find_tensors_file(directory, rank, is_resized=is_resized)) is not None:
            self._load_tensors(StateFile(path, os.O_RDONLY).read())
        self._load_record(record, export, is_changed=is_changed, is_resized=is_resized)
        if record.layout != self._layout:
            self._checks.add_unchecked("the weights and the optimizer state, which were saved in another layout")
            return
        self._check_weights(record, first, is_resized=is_resized)
        is_optimizer_equal = self._check_client(record, allows_changes=is_changed)
        if names := find_differences(record.optimizer, self._checksum_optimizers()):
            lost = f"the optimizer state of {summarize_names(names)}"
            self._checks.add_not_restored(lost, kind=self._classify_optimizer(record))
        elif self._roots.is_tracked and self._roots.is_opaque and not record.optimizer:
            self._checks.add_unchecked("the sharded optimizer state")
        elif is_optimizer_equal:
            self._checks.add_passed(Check.OPTIMIZER)

    def _load_tensors(self, saved: Mapping[str, Any]) -> None:
        assert self.optimizers is not None
        weights = self._roots.list_weights()
        try:
            self.optimizers.load_state_dict(saved["optimizers"])
            for name, parts in saved["weights"].items():
                for target, part in zip(list_dense_parts(weights[name]), parts, strict=True):
                    target.data.copy_(part)
        except (RecoveryError, KeyError, ValueError) as error:
            raise StateMismatchError(
                f"the optimizers in the checkpoint do not fit those of the script ({error})"
            ) from error

    def _check_client(self, record: StateRecord, *, allows_changes: bool) -> bool:
        """Compare the state that the client has loaded itself, and return whether its optimizers are equal."""
        live = digest_state(self._roots.read_state()) if record.client else {}
        names = [name for name in find_differences(record.client, live) if name in live or not allows_changes]
        if wrong := [name for name in names if name.startswith(f"{MODEL_KEY}.")]:
            raise StateMismatchError(f"after loading, the values of {summarize_names(wrong)} are not the saved ones")
        if names:
            self._checks.add_not_restored(summarize_names(names), kind=self._misfit)
        return not any(name.startswith("optimizer.") for name in names)

    def _check_buffers(self, record: StateRecord) -> None:
        """Refuse a state that would undo an edit of a buffer's shape or dtype."""
        saved = json.loads(record.buffers)
        for name, (initial, _) in describe_buffers(self._roots.models).items():
            first, last = saved.get(name, (initial, initial))
            # Within a job, the script's own resume may have loaded any earlier form of a buffer that grows.
            if initial not in (first, last) and (first == last or record.job_uid != self._code_id):
                raise StateMismatchError(
                    f"the script creates the buffer {name} as {initial}, but the saved run created it as {first}. "
                    "Undo that change, or start a new job"
                )

    def _check_weights(
        self, record: StateRecord, first: StateRecord, omitted: Collection[str] = (), *, is_resized: bool = False
    ) -> None:
        live = _checksum_values(self._roots.list_weights())
        names = find_differences(record.weights, live)
        if rebuilt := [name for name in names if name in omitted]:
            raise StateMismatchError(
                f"the snapshot leaves out frozen weights, but the set-up has built other values of "
                f"{summarize_names(rebuilt)} this time. Set a seed before the model is built"
            )
        # A framework saves the model of rank zero only, which is all that the script would get without disttrain.
        if wrong := [name for name in names if name not in live or first.weights.get(name, live[name]) != live[name]]:
            raise StateMismatchError(f"after loading, the values of {summarize_names(wrong)} are not the saved ones")
        if names:
            kind = Deviation.INCOMPLETE
            if is_resized:  # The ranks of another group have no values of their own.
                kind = Deviation.CHOSEN
            self._checks.add_not_restored(f"each rank's own value of {summarize_names(names)}", kind=kind)
        elif self._roots.is_opaque and not all(tensor.numel() for tensor in self._roots.list_weights().values()):
            self._checks.add_unchecked("the weights that the framework keeps outside the model")
        else:
            self._checks.add_passed(Check.WEIGHTS)


def read_record(directory: Path, rank: int) -> StateRecord | None:
    """Return a rank's record in a checkpoint, or rank zero's record for a rank that a resize has added."""
    first = _read_record(directory, 0, None)
    return (_read_record(directory, rank, first) if rank else None) or first


def find_tensors_file(directory: Path, rank: int, *, is_resized: bool) -> Path | None:
    """Return the file of a checkpoint from which `CheckedState` loads this rank's optimizers, if there is one."""
    paths = (directory / TENSORS_FILE.format(owner) for owner in (["all"] if is_resized else [rank, "all"]))
    return next((path for path in paths if path.is_file()), None)


def _checksum_values(values: Mapping[str, Tensor]) -> dict[str, str]:
    return _start_checksum_values(values)()


def _start_checksum_values(values: Mapping[str, Tensor]) -> Callable[[], dict[str, str]]:
    names, finish = list(values), start_checksums(list_parts_of_each(values.values()))
    return lambda: dict(zip(names, finish(), strict=True))


def _read_record(directory: Path, rank: int, first: StateRecord | None) -> StateRecord | None:
    path = directory / RECORD_FILE.format(rank)
    if not path.is_file():
        return None
    state = unpack_state(from_bytes(path.read_bytes()))
    return StateRecord.from_state_dict(state, first.export if first is not None else None)
