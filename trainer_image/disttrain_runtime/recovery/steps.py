"""`StepProtocol`: keeps the state of the last completed optimizer step, so that a survivor can return to it.

Until the next update, the weights and the optimizer are still those of that step, and the client has a snapshot of the
small things. Just before each update the ranks exchange what differs between them, together with their requests for the
next sync point. A rank that has passed this exchange therefore has the state of every rank.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import Enum, auto
from typing import Any

from disttrain_contract.stall import Phase
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import PeerGoneError, RecoveryError
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SyncPoint
from disttrain_runtime.recovery.coordinator import ControlFlags, update_together
from disttrain_runtime.recovery.rank_state import join_parts, split_parts
from disttrain_runtime.recovery.snapshot.records import CheckedState

_FLAGS = struct.Struct(f"={len(ControlFlags().to_ints())}q")


class StepPhase(Enum):
    """Where a rank is in its training call."""

    STARTING = auto()
    """Before the first update of this process."""
    UPDATING = auto()
    """The weights may be between two steps."""
    COMPUTING = auto()
    """The weights are those of the last step."""
    FINISHED = auto()
    """After the last step. The script may change the weights."""


class StepProtocol:
    """The steps of one rank. For each, the client calls `begin_step`, `before_update` and `end_step`.

    Attributes:
        step: The number of completed steps. A client whose framework counts in another way may set it.
        phase: Where the rank is.
        sync_point: The state to which this rank can return, or None.
        keeps_snapshots: Whether the client must pass snapshots and the rank's own state.
        has_early_updates: Whether the client has called `begin_early_update`.
        flags: What the ranks have agreed on in the last `before_update`.
    """

    def __init__(
        self, runtime: RankRuntime, group: Group, state: CheckedState, request: Callable[[int], ControlFlags]
    ) -> None:
        """Prepare the protocol. `request` returns what this rank asks for at the sync point after a given step."""
        self._runtime = runtime
        self._heartbeat = runtime.heartbeat
        self._group = group
        self._state = state
        self._request = request
        self._captures_state = False
        self._exchanged: list[list[bytes]] = []
        self.step = 0
        self.phase = StepPhase.STARTING
        self.sync_point: SyncPoint | None = None
        self.keeps_snapshots = self.has_early_updates = False
        self.flags = ControlFlags()

    def configure(self, *, keeps_snapshots: bool, captures_state: bool = False) -> None:
        """Choose what is kept in each step. `captures_state` keeps the tracked state even without snapshots."""
        self.keeps_snapshots = keeps_snapshots
        self._captures_state |= captures_state
        self.sync_point = self.sync_point if keeps_snapshots else None

    def begin_step(self) -> None:
        """Start a step, before its data is loaded.

        Raises:
            PeerGoneError: The group is superseded.
        """
        self.raise_if_superseded()
        self._heartbeat.enter(Phase.LOADING, self.step)
        self._heartbeat.enter(Phase.SYNCHRONIZING)  # Frameworks communicate while they load data.

    def raise_if_superseded(self) -> None:
        """Raise `PeerGoneError` if the next group waits for this rank. Call this during long work between steps."""
        if self._runtime.is_superseded():
            raise PeerGoneError("the process group was replaced by a newer incarnation")

    def raise_if_aborted(self) -> None:
        """Raise `PeerGoneError` if the current step can no longer complete. This does not communicate."""
        if self.sync_point is not None and self._runtime.is_aborted():
            raise PeerGoneError("the process group was aborted during the step")

    def begin_early_update(self) -> None:
        """Record that the weights are about to change, although the client calls `before_update` only afterward.

        From here until `end_step`, a failure returns to the last checkpoint. This does not communicate.
        """
        if self.keeps_snapshots or self._captures_state:
            self._state.carried.check_step(self._group.confirm_collectives)
        self.phase = StepPhase.UPDATING
        self.has_early_updates = True

    def before_update(self, read_local: Callable[[], bytes] = bytes) -> bytes:
        """Agree on what follows this step, and exchange the ranks' own state. Collective.

        Args:
            read_local: Returns what the next process of this rank needs. It is called after the wait for the device.

        Returns:
            The result of `read_local`.
        """
        group = self._group
        carried = self._state.carried
        is_updated = self.phase is StepPhase.UPDATING
        row = b""
        if self.keeps_snapshots:
            row = carried.check_step(group.wait_for_device, group.world_size, is_updated=is_updated)
        elif self._captures_state and not is_updated:
            carried.check_step(group.wait_for_device)
        else:
            group.wait_for_device()
        local = read_local()
        request = _FLAGS.pack(*self._request(self.step + 1).to_ints())
        if not carried.constant_rows:
            carried.constant_rows = carried.gather_constants(group)
        own = (local, row) if self.keeps_snapshots else (b"", b"")
        with update_together(group, is_needed=self._state.is_sharded and self.keeps_snapshots):
            packed = group.all_gather_bytes(join_parts(request, *own), "step")
        self._exchanged = list(map(split_parts, packed))
        requests = [_FLAGS.unpack(flags) for flags, _, _ in self._exchanged]
        self.flags = ControlFlags.from_ints([max(values) for values in zip(*requests, strict=True)])
        self.phase = StepPhase.UPDATING
        self._heartbeat.enter(Phase.UPDATING)
        return local

    def end_step(self, step: int, snapshot: Mapping[str, Any]) -> None:
        """Count the optimizer step as completed. This does not communicate.

        Args:
            step: The number of completed steps.
            snapshot: Copies of the small state that is equal on all ranks: tensors, numbers, strings, lists and dicts.
        """
        self._group.confirm_collectives()  # An optimizer or a hook may have communicated.
        self.step = step
        self.phase = StepPhase.COMPUTING
        if self.keeps_snapshots or self._captures_state:
            self._state.carried.set_rows([row for _, _, row in self._exchanged])
            self._state.carried.capture()
        if self.keeps_snapshots:
            locals_ = {rank: local for rank, (_, local, _) in enumerate(self._exchanged)}
            self.sync_point = SyncPoint(step=step, snapshot=snapshot, locals=locals_)
        self._heartbeat.enter(Phase.COORDINATING, step)
        self._heartbeat.announce_step(step)

    def set_snapshot(self, snapshot: Mapping[str, Any]) -> None:
        """Replace the snapshot of the last step with a later one, unless rank-local state may have changed."""
        self._group.confirm_collectives()
        if self._state.is_sharded:  # All survivors must leave the same snapshot.
            return
        if (point := self.sync_point) is not None and self._state.carried.can_move_sync_point():
            self._state.carried.capture()
            self.sync_point = replace(point, snapshot=snapshot, revision=point.revision + 1)

    def roll_back(self) -> SyncPoint | None:
        """Undo what the interrupted step has changed, and return the sync point if there is one.

        Raises:
            RecoveryError: The state of the sync point is lost.
        """
        if self.sync_point is not None:
            if self.phase is StepPhase.UPDATING:
                raise RecoveryError("the group failed while the weights were between two optimizer steps")
            self._state.roll_back(self._group.rank)
            self.step = self.sync_point.step
        return self.sync_point

    def finish(self) -> None:
        """Give up the sync point after the last step."""
        self.phase = StepPhase.FINISHED
        self.configure(keeps_snapshots=False)
