"""Keep: `StepProtocol` holds the state of the last completed optimizer step, so that a survivor can return to it.

Until the next update, the weights and the optimizer are still those of that step, and the client has a snapshot of the
small things. Just before each update, a rank sends what only it has to its buddies (`memory.exchange`). What follows
the step, such as a save or a stop, has by then been agreed in the background.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from enum import Enum, auto
from typing import Any, cast

import xxhash
from torch import Tensor

from disttrain_contract.stall import Phase
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.errors import PeerGoneError, RecoveryError
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SyncPoint
from disttrain_runtime.recovery.comparison import Comparison, start_comparison
from disttrain_runtime.recovery.flags import ControlFlags
from disttrain_runtime.recovery.history import StepHistory
from disttrain_runtime.recovery.memory.exchange import BuddyExchange, Point
from disttrain_runtime.recovery.rank_state import RankState, capture_rng
from disttrain_runtime.recovery.snapshot.records import CheckedState

MAX_OVERLAP_SECONDS = 1.0
"""After a longer step, a rank makes its requests only before the update, so that a stop need not wait for another."""
ROWS_PER_RANK = 3
"""A rank holds its own row and those of two others."""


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
        has_random_updates: Whether an optimizer step has drawn random numbers, after the generators were sent.
        flags: What the ranks have agreed on in the last `before_update`.
        num_steps: The number of steps that this process has completed.
        num_shards: Rank r is a replica of rank r modulo this number.
        history: The batches and the learning rates of recent steps, also of those before a restart.
        can_return: Whether the state came from memory, and a checkpoint could take its place.
    """

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        state: CheckedState,
        history: StepHistory,
        request: Callable[[int], ControlFlags],
        *,
        derives_seeds: bool = False,
    ) -> None:
        """Prepare the protocol.

        Args:
            request: Returns what this rank asks for at the sync point after a given step.
            derives_seeds: Whether the client seeds the generators in each step, so that an update may draw from them.
        """
        self._capture_rng = bytes if derives_seeds else capture_rng
        self._runtime = runtime
        self._heartbeat = runtime.heartbeat
        self._group = group
        self._state = state
        self._request = request
        self._captures_state = False
        self._channel = group.open_channel()
        self._exchange: BuddyExchange | None = None
        self._agreement: Callable[[], Comparison] | None = None
        self._compared: Mapping[str, str] = {}
        """The checksums of the tracked state in the last step, which the next agreement compares."""
        self._must_compare = True
        self._constants = self._rng = b""
        self._rates = self._stage = 0
        self._step_began = 0.0
        self._is_step_short = False
        self.history = history
        self.can_return = False
        self.num_steps = 0
        self.num_shards = 1
        self.step = 0
        self.phase = StepPhase.STARTING
        self.sync_point: SyncPoint | None = None
        self.keeps_snapshots = self.has_early_updates = self.has_random_updates = False
        self.flags = ControlFlags()

    def configure(self, *, keeps_snapshots: bool, captures_state: bool = False) -> None:
        """Choose what is kept in each step. `captures_state` keeps the tracked state even without snapshots."""
        if keeps_snapshots and self._exchange is None:
            self._exchange = BuddyExchange(cast(LinkedGroup, self._group.open_channel()))  # A single rank has no buddy.
        self.keeps_snapshots = keeps_snapshots
        self._captures_state |= captures_state
        self.sync_point = self.sync_point if keeps_snapshots else None

    def begin_step(self) -> None:
        """Start a step, before its data is loaded.

        Raises:
            PeerGoneError: The group is superseded.
        """
        self.prepare_step()
        self._heartbeat.enter(Phase.LOADING, self.step)
        self._heartbeat.enter(Phase.SYNCHRONIZING)  # Frameworks communicate while they load data.

    def prepare_step(self, *, has_sync_point: bool = True) -> None:
        """Do as `begin_step` for a client that records the phases itself, and whose replicas may train on their own.

        Args:
            has_sync_point: If False, `end_local_step` takes the place of `before_update` and `end_step`.
        """
        self.raise_if_superseded()
        if has_sync_point and self._agreement is None and self._is_step_short and not self.has_early_updates:
            self._agreement = self._start_comparison()

    def end_local_step(self, step: int) -> None:
        """Count a step in which the ranks have not waited for each other. The client keeps the last sync point."""
        self.step = step
        self._heartbeat.announce_step(step)

    def _start_comparison(self) -> Callable[[], Comparison]:
        local = self._state.carried.rank_local_keys
        shared = "".join([key + checksum for key, checksum in self._compared.items() if key not in local])
        checksums = {"": xxhash.xxh3_64_hexdigest(shared.encode())} if self.keeps_snapshots else {}
        return start_comparison(self._channel, self._request(self.step + 1).to_ints(), checksums, self.num_shards)

    def record_batch(self, name: str, read_digest: Callable[[], object]) -> None:
        """Record a batch of the current step, so that a repetition of the step is compared with it."""
        self.history.add(self.step + 1, name, read_digest)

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
        self._rates = self._read_rates()
        self.phase = StepPhase.UPDATING
        self.has_early_updates = True

    def before_update(self, read_local: Callable[[], bytes] = bytes) -> bytes:
        """Send this rank's own state to its buddies, and learn what follows this step. Collective.

        Args:
            read_local: Returns what the next process of this rank needs. It is called after the wait for the device.

        Returns:
            The result of `read_local`.

        Raises:
            RecoveryError: The first step after a restart from memory is not the one that was interrupted.
        """
        group = self._group
        carried = self._state.carried
        is_updated = self.phase is StepPhase.UPDATING
        row = b""
        if self.keeps_snapshots:
            row = carried.check_step(group.wait_for_device, ROWS_PER_RANK, is_updated=is_updated)
        elif self._captures_state and not is_updated:
            carried.check_step(group.wait_for_device)
        else:
            group.wait_for_device()
        local = read_local()
        self._compare_with_history(self._rates if is_updated else self._read_rates())
        exchange = self._exchange if self.keeps_snapshots else None
        if exchange is not None:
            self._constants = self._constants or carried.pack_constants()
            self._rng = self._capture_rng()
            exchange.send((self.step + 1, 0), RankState(local, row, self._constants).encode())
        wait, self._agreement = self._agreement or self._start_comparison(), None
        if exchange is not None:
            exchange.receive((self.step + 1, 0))
        with _update_together(group, is_needed=self._state.is_sharded and self.keeps_snapshots):
            agreed = wait()
        self.flags = ControlFlags.from_ints(agreed.numbers)
        self._must_compare |= bool(agreed.differing)
        if not agreed.differing:
            carried.add_comparison(self._compared, ())
        self.phase = StepPhase.UPDATING
        self._heartbeat.enter(Phase.UPDATING)
        return local

    def _read_rates(self) -> int:
        """Return a digest of the learning rates that can be read without a wait for the device."""
        rates = self._state.optimizers.list_learning_rates() if self._state.optimizers is not None else []
        return hash(tuple(float(rate) for rate in rates if not (isinstance(rate, Tensor) and rate.is_cuda)))

    def _compare_with_history(self, rates: int) -> None:
        checks = self._runtime.checks
        self.history.add(self.step + 1, "the learning rate", lambda: rates)
        if (names := self.history.compare()) and checks.is_exact:
            problem = f"{names[0]}, which differs when that step is repeated"
            if self.can_return and checks.is_pending and checks.is_verified:
                raise RecoveryError(f"the state in memory does not reproduce {problem}")
            checks.add_not_restored(problem)

    def compare_tracked_state(self) -> None:
        """Find out which of the tracked entries differ between the ranks, if any new one does. Collective."""
        if self._must_compare and self.keeps_snapshots:
            agreed = start_comparison(self._group, (), self._compared, self.num_shards)()
            self._state.carried.add_comparison(self._compared, agreed.differing)
        self._must_compare = False

    @property
    def rank_states(self) -> dict[Point, dict[int, bytes]]:
        """The encoded `RankState` of this rank and of those whose buddy it is, by sync point and by rank."""
        return self._exchange.states if self._exchange is not None and self.keeps_snapshots else {}

    def end_step(self, step: int, snapshot: Mapping[str, Any]) -> None:
        """Count the optimizer step as completed. This does not communicate.

        Args:
            step: The number of completed steps.
            snapshot: Copies of the small state that is equal on all ranks: tensors, numbers, strings, lists and dicts.
        """
        self._group.confirm_collectives()  # An optimizer or a hook may have communicated.
        states = self.rank_states.pop((self.step + 1, 0), {})
        self.step = step
        self.num_steps += 1
        self._stage = 0
        self.phase = StepPhase.COMPUTING
        now = self._runtime.clock()
        self._is_step_short = self.num_steps > 1 and now - self._step_began < MAX_OVERLAP_SECONDS
        self._step_began = now
        if self.keeps_snapshots or self._captures_state:
            self._state.capture()
        if self.keeps_snapshots:
            self._compared = self._state.carried.checksums
            self.has_random_updates |= self._capture_rng() != self._rng
            self.rank_states[step, 0] = {} if self.has_random_updates else states
            self.sync_point = None if self.has_random_updates else SyncPoint(step=step, snapshot=snapshot, locals={})
        self._heartbeat.enter(Phase.COORDINATING, step)
        self._heartbeat.announce_step(step)

    def set_snapshot(self, snapshot: Mapping[str, Any]) -> None:
        """Replace the snapshot of the last step with a later one, unless rank-local state may have changed."""
        self._group.confirm_collectives()
        if self._state.is_sharded:  # All survivors must leave the same snapshot.
            return
        if (point := self.sync_point) is not None and self._state.carried.can_move_sync_point():
            self._state.capture()
            self.sync_point = replace(point, snapshot=snapshot, revision=point.revision + 1)

    def keep_hyperparameters(self) -> None:
        """Make the present learning rates part of the sync point, after a schedule has reacted to an evaluation."""
        if self._state.optimizers is not None:
            self._state.optimizers.capture()

    def advance_sync_point(self, read_local: Callable[[], bytes]) -> bytes:
        """Make the present moment the sync point of the last step, after code that differs between ranks. Collective.

        Returns:
            This rank's encoded `RankState`, or nothing if no snapshots are kept.
        """
        exchange = self._exchange if self.keeps_snapshots else None
        if exchange is None:
            self.phase = StepPhase.COMPUTING
            return b""
        carried = self._state.carried
        row = carried.check_step(self._group.wait_for_device, ROWS_PER_RANK, is_updated=True)
        state = RankState(read_local(), row, self._constants).encode()
        self._stage += 1
        exchange.send((self.step, self._stage), state)
        exchange.receive((self.step, self._stage))
        self._state.capture()
        self._compared = carried.checksums
        self.phase = StepPhase.COMPUTING
        self.sync_point = self.sync_point and replace(self.sync_point, stage=self._stage)
        return state

    def roll_back(self) -> SyncPoint | None:
        """Undo what the interrupted step has changed, and return the sync point if there is one.

        Raises:
            RecoveryError: The state of the sync point is lost.
        """
        if (point := self.sync_point) is None:
            return None
        if self.phase is StepPhase.UPDATING:
            raise RecoveryError("the group failed while the weights were between two optimizer steps")
        states = self.rank_states[point.step, point.stage]
        rank = self._group.rank
        checksums = self._state.roll_back(point.revision)
        states[rank] = RankState.decode(states[rank])._replace(checksums=checksums).encode()
        self.step = point.step
        return replace(point, locals={held: RankState.decode(state).local for held, state in states.items()})

    def finish(self) -> None:
        """Give up the sync point after the last step."""
        self.phase = StepPhase.FINISHED
        self.configure(keeps_snapshots=False)


@contextmanager
def _update_together(group: Group, *, is_needed: bool) -> Iterator[None]:
    """Make it unlikely that only a part of a sharded replica completes the last exchange before an update. Collective.

    A rank that dies while it waits for slower ones has not sent anything yet, and one that dies in its update has seen
    all others complete the block. Ranks that are a step apart nevertheless are never mixed.
    """
    if is_needed:
        group.barrier()
    yield
    if is_needed:
        with suppress(RuntimeError, PeerGoneError):  # The next collective fails too.
            group.barrier()
