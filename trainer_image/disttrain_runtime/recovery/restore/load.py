"""Load: `StateRestorer` is the one place where state is restored, and compared with the record that was saved with it.

The client puts its own part in place, from a snapshot or from its files in a checkpoint. The restorer adds the
optimizers and the tracked state, and checks all of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework import FrameworkCheckpoints
from disttrain_runtime.errors import RecoveryError, StateVersionError, is_device_failure, is_peer_failure
from disttrain_runtime.rank import script_files
from disttrain_runtime.recovery.client import (
    Finished,
    Fresh,
    FromCheckpoint,
    FromScript,
    FromSnapshot,
    SessionClient,
    Start,
    get_checkpoint_path,
    get_saved_world_size,
)
from disttrain_runtime.recovery.restore.edits import OriginCheck
from disttrain_runtime.recovery.snapshots.saved import SavedSnapshot
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.tracking.records import StateRecord, read_record
from disttrain_runtime.system.patching import override_value


class StateRestorer:
    """The start of one training call, from the result of `StateFinder.find`.

    Attributes:
        has_state: Whether the start is a snapshot or a verified checkpoint.
    """

    def __init__(self, snapshots: Snapshots, origins: OriginCheck, client: SessionClient, start: Start) -> None:
        self._runtime, self._group, self._state = snapshots.runtime, snapshots.group, snapshots.state
        self._snapshots = snapshots
        self._origins = origins
        self._client = client
        self.start = start
        self.has_state = not isinstance(start, Fresh | FromScript)
        self._has_restored_files = False
        self._saved: SavedSnapshot | None = None
        self._is_resized = get_saved_world_size(start) != self._group.world_size
        self._directory: Path | None = start.path if isinstance(start, FromCheckpoint | Finished) else None
        """The directory of a verified checkpoint."""

    def _open_snapshot(self) -> SavedSnapshot | None:
        if self._saved is None and isinstance(self.start, FromSnapshot):
            self._runtime.heartbeat.enter(Phase.STATE_TRANSFER)
            with convert_to_recovery_error("the state in memory cannot be read"):
                self._saved = self._snapshots.open(self.start.directory)
            self._runtime.heartbeat.enter(Phase.STARTING, self.start.step)
        return self._saved

    def read_position(self) -> Mapping[str, Any] | None:
        """Return the client's position. Collective."""
        if (saved := self._open_snapshot()) is not None:
            return saved.read_position()
        return self._client.read_position(self._directory) if self._directory is not None else None

    def _load_client(self) -> None:
        if (saved := self._open_snapshot()) is not None:
            with convert_to_recovery_error("the state in memory cannot be loaded"):
                self._client.load_state_dict(saved.read_state())
        elif self._directory is not None:
            self._client.load_files(self._directory)

    def pack_counters(self) -> bytes:
        """Return the smallest of the tracked values as they are now, for `preview`. This may wait for the device."""
        return self._state.carried.pack_counters()

    def preview(self, counters: bytes | None) -> None:
        """Approximate the state at an earlier `pack_counters`, or else the restored one, before `restore`."""
        self._load_client()
        if (record := self._read_record()) is not None:
            self._state.carried.preview(record.export, counters, is_resized=self._is_resized)

    def note_unused_state(self, add_note: Callable[[str], None]) -> None:
        """Say why the state that earlier processes had in memory is not the start, or is no longer in memory."""
        start, memory = self.start, self._snapshots.memory
        if isinstance(start, FromSnapshot) and not memory.has_room:
            add_note(memory.loss)
        if isinstance(start, FromSnapshot | Finished):
            return
        if memory.loss:
            add_note(memory.loss)
        if self._snapshots.has_other_call:
            add_note(
                "the state in memory was not used, because this training call was not recognized as the interrupted "
                "one. Keep its settings and the variables of the loops around it the same in each start"
            )

    def read_lineage(self) -> str:
        """Return the encoded lineage of a state whose position has been read. This does not communicate."""
        record = self._read_record()
        return record.lineage if record is not None else ""

    def list_incomplete(self) -> list[str]:
        """Return what the state was known to lack when it was saved, after the same reading."""
        record = self._read_record()
        return record.incomplete if record is not None else []

    def _read_record(self) -> StateRecord | None:
        if self._saved is not None:
            return StateRecord.from_state_dict(self._saved.read_checked()["record"])
        return read_record(self._directory, self._group.rank) if self._directory is not None else None

    def restore(self) -> None:
        """Load all state, and compare it with its record. A second call undoes any changes before the first step."""
        path = get_checkpoint_path(self.start)
        is_plain = isinstance(self.start, FromScript) and self.start.is_plain
        self._load_client()
        self._state.is_restored = True
        with override_value(self._state, "check_origin", self.check_origin):
            if self._saved is not None:
                with convert_to_recovery_error("the state in memory cannot be loaded"):
                    can_refuse = self._runtime.config.job_dir is not None
                    self._state.load(self._saved.read_checked(), is_resized=self._is_resized, can_refuse=can_refuse)
            elif path is not None and not is_plain:
                self._state.confirm_checkpoint(path, self._group.rank, is_resized=self._is_resized)

    def check_origin(self, record: StateRecord | None) -> bool:
        """Do as `OriginCheck.decide` for this start. Collective."""
        return self._origins.decide(record, self.start, self._abandon_state)

    def _abandon_state(self) -> None:
        """Keep the next processes from loading the state of this call, or that of a later one. Collective."""
        self._snapshots.prepare_drop()
        self._snapshots.memory.erase_labels(lambda _: True)
        if self._group.is_rank_zero and isinstance(self._snapshots.checkpoints, FrameworkCheckpoints):
            self._snapshots.checkpoints.abandon_calls()
        self._group.barrier()

    def put_back_files(self, file_mark: str = "") -> None:
        """Put back the output of training that the script has cleared on its way to the restored step. Collective.

        Until the state's `file_mark` is given, the files also have the output of the lost steps.
        """
        if self.has_state and self._group.all_reduce_max([script_files.current.has_cleared_files()])[0]:
            script_files.current.put_back_cleared_files()
            self._group.barrier()
            if file_mark:
                script_files.current.rewind_cleared_files(file_mark)
                self._group.barrier()

    def restore_files(self) -> None:
        """Return the script's output to the restored step, and record what is lost. Collective. It acts once."""
        if not self._has_restored_files:
            self._has_restored_files = True
            self.put_back_files(self._state.restored_file_mark)
            losses = script_files.current.restore(self._state.restored_file_mark)
            for description in losses.certain:
                self._runtime.checks.add_not_restored(description)
            for description in losses.possible:
                self._runtime.checks.add_unchecked(description)


@contextmanager
def convert_to_recovery_error(problem: str) -> Iterator[None]:
    """Blame the source of the state if the block fails for another reason than the failure of a peer or a device."""
    try:
        yield
    except Exception as error:
        if isinstance(error, RecoveryError | StateVersionError) or is_peer_failure(error) or is_device_failure(error):
            raise
        raise RecoveryError(f"{problem}: {type(error).__name__}: {error}") from error
