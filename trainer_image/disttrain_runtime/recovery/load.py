"""Load: `StateRestorer` is the one place where state is restored, and compared with what was live when it was kept.

The client puts its own part in place: that of `load_state` from memory, or that of its files in a checkpoint.
`confirm_restore` adds the optimizers and the tracked state, and checks all of it. `TaskTrainer._restore` is the
shortest client.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from disttrain_contract.env import ResumePolicy
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import StartingPoint
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import RecoveryError, is_device_failure, is_peer_failure
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import MemoryState, Start
from disttrain_runtime.recovery.memory.copies import MemoryCopies
from disttrain_runtime.recovery.snapshot.records import CheckedState, StateRecord, find_tensors_file, read_record


class StateRestorer:
    """The start of one training call.

    Attributes:
        start: Where training begins, after `set_start`.
        is_confirmed: Whether the client has called `confirm_restore`.
    """

    def __init__(self, runtime: RankRuntime, group: Group, state: CheckedState, copies: MemoryCopies) -> None:
        self._runtime = runtime
        self._group = group
        self._state = state
        self._copies = copies
        self._stored_copy = ""
        self._loaded: MemoryState | None = None
        self.start = Start(step=0)
        self.is_confirmed = False

    def set_start(self, found: StartingPoint | int) -> Start:
        """Prepare to load the result of `StateFinder.find`."""
        if isinstance(found, int):
            self.start = Start(step=found)
        else:
            self._stored_copy = found.stored_copy
            self.start = Start(step=found.step, checkpoint=None if found.stored_copy else found)
        self._runtime.checks.set_restored_step(self.start.step)
        return self.start

    @property
    def is_from_volume(self) -> bool:
        """Whether the state was stored, so that an earlier job with other settings may have made it."""
        return self.start.checkpoint is not None or bool(self._stored_copy)

    @property
    def loads_optimizers(self) -> bool:
        """Whether `confirm_restore` loads the optimizers, so that the client must not let its framework do so."""
        if (checkpoint := self.start.checkpoint) is None:
            return True
        if checkpoint.path is None or not checkpoint.is_verified:
            return False
        is_resized = checkpoint.world_size != self._group.world_size
        return find_tensors_file(checkpoint.path, self._group.rank, is_resized=is_resized) is not None

    def load_state(self) -> MemoryState:
        """Wait for the state in memory, and return it. Call this once if `start` has no checkpoint. Collective.

        The later a client calls this, the more of its set-up overlaps with the transfer between the pods.
        """
        heartbeat = self._runtime.heartbeat
        heartbeat.enter(Phase.STATE_TRANSFER)
        with convert_to_recovery_error("the state in memory cannot be read"):
            self._loaded = self._copies.load(self._stored_copy)
        heartbeat.enter(Phase.STARTING, self.start.step)
        return self._loaded

    def preview(self, row: bytes) -> None:
        """Approximate the tracked state of an earlier moment, for code that runs before the real load.

        Args:
            row: That of a `RankState`, or the result of `TrainingSession.pack_counters`.
        """
        checkpoint = self.start.checkpoint
        if checkpoint is None:
            record: StateRecord | None = self._copies.read_record()
        else:
            record = read_record(checkpoint.path, self._group.rank) if checkpoint.path else None
        if record is not None:
            self._state.carried.preview(record.export, row)

    def confirm_restore(self) -> None:
        """Restore the tracked state and, if `loads_optimizers`, the optimizers, and compare all with what was live.

        Call this after the load, from memory or from a checkpoint. It does not communicate.

        Raises:
            StateMismatchError: The load has not reached the live objects.
        """
        checkpoint = self.start.checkpoint
        self.is_confirmed = True
        if checkpoint is None:
            assert self._loaded is not None, "the client has not called load_state"
            self._loaded.state.clear()
            with convert_to_recovery_error("the state in memory cannot be loaded"):
                self._copies.confirm()
        elif checkpoint.path is not None and not checkpoint.is_plain:
            self._state.confirm_checkpoint(
                checkpoint.path,
                self._group.rank,
                is_resized=checkpoint.world_size != self._group.world_size,
                allows_changes=self._runtime.config.run.checkpoint.resume == ResumePolicy.ALWAYS,
            )


@contextmanager
def convert_to_recovery_error(problem: str) -> Iterator[None]:
    """Blame the source of the state if the block fails for another reason than the failure of a peer or a device."""
    try:
        yield
    except Exception as error:
        if isinstance(error, RecoveryError) or is_peer_failure(error) or is_device_failure(error):
            raise
        raise RecoveryError(f"{problem}: {type(error).__name__}: {error}") from error
