"""Load: `StateRestorer` is the one place where state is restored, and compared with the record that was saved with it.

The client puts its own part in place, from a snapshot or from its files in a checkpoint. The restorer adds the
optimizers and the tracked state, and checks all of it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from disttrain_contract.stall import Phase
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import RecoveryError, StateVersionError, is_device_failure, is_peer_failure
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import (
    Finished,
    FromCheckpoint,
    FromScript,
    FromSnapshot,
    SessionClient,
    Start,
    get_checkpoint_path,
    get_saved_world_size,
)
from disttrain_runtime.recovery.snapshots.saved import SavedSnapshot
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.tracking.records import CheckedState, StateRecord, read_record


class StateRestorer:
    """The start of one training call, from the result of `StateFinder.find`. See `TrainingSession` for the methods."""

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        state: CheckedState,
        snapshots: Snapshots,
        client: SessionClient,
        start: Start,
    ) -> None:
        self._runtime = runtime
        self._group = group
        self._state = state
        self._snapshots = snapshots
        self._client = client
        self.start = start
        self._saved: SavedSnapshot | None = None
        self._is_resized = get_saved_world_size(start) != group.world_size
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

    def preview(self, counters: bytes | None) -> None:
        """Load the state without checking it."""
        self._load_client()
        if (record := self._read_record()) is not None:
            self._state.carried.preview(record.export, counters, is_resized=self._is_resized)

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
        """Load all state, and compare it with its record."""
        config = self._runtime.config
        path = get_checkpoint_path(self.start)
        is_plain = isinstance(self.start, FromScript) and self.start.is_plain
        self._load_client()
        self._state.is_restored = True
        if self._saved is not None:
            with convert_to_recovery_error("the state in memory cannot be loaded"):
                can_refuse = config.job_dir is not None
                self._state.load(self._saved.read_checked(), is_resized=self._is_resized, can_refuse=can_refuse)
        elif path is not None and not is_plain:
            self._state.confirm_checkpoint(path, self._group.rank, is_resized=self._is_resized)


@contextmanager
def convert_to_recovery_error(problem: str) -> Iterator[None]:
    """Blame the source of the state if the block fails for another reason than the failure of a peer or a device."""
    try:
        yield
    except Exception as error:
        if isinstance(error, RecoveryError | StateVersionError) or is_peer_failure(error) or is_device_failure(error):
            raise
        raise RecoveryError(f"{problem}: {type(error).__name__}: {error}") from error
