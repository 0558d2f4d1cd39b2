"""Check: `Protection` finds out what a recovery would restore while there is no failure, and chooses how to keep it.

The ranks review their state together after the first steps of a process, and then periodically. They test that it can
be saved and loaded, and compare it between the replicas instead of assuming that it is equal. What differs, and is too
large to be sent in each step, makes each rank a shard with buddy copies and files of its own in each checkpoint.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NoReturn

import xxhash

from disttrain_contract.messages import RecoveryMode
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import DivergedError, InexactRecoveryError, NonFiniteError, PeerGoneError, RecoveryError
from disttrain_runtime.rank.checks import Check
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SessionClient, TrainingCall
from disttrain_runtime.recovery.comparison import start_comparison
from disttrain_runtime.recovery.keep import ROWS_PER_RANK, StepPhase, StepProtocol
from disttrain_runtime.recovery.memory.buddy import COPIES_OFF, RANK_STATE, BuddyCopies
from disttrain_runtime.recovery.memory.copies import MemoryCopies
from disttrain_runtime.recovery.snapshot.records import CheckedState
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.recovery.weights import WeightChanges, digest_tensors, find_minority
from disttrain_runtime.serialization.digests import digest_state

MAX_TIME_FRACTION = 0.004
"""The fraction of the time that periodic reviews may take."""
FIRST_REVIEWS = (1, 2, 4, 8)
"""The steps of a process after which it always reviews its state."""
_WEIGHTS, _RATES, _OPTIMIZER = "weights", "learning rates", "optimizer state"
_MAX_PROBLEMS = 5


class Protection:
    """How one training call is protected, as one of its ranks sees it.

    Attributes:
        client: The training call, once it runs.
        changes: Whether the weights of a `Task` still change.
    """

    client: SessionClient

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        call: TrainingCall,
        checkpoints: CheckpointManager,
        state: CheckedState,
        copies: MemoryCopies,
        steps: StepProtocol,
        status: CallStatus,
    ) -> None:
        self._runtime = runtime
        self._group = group
        self._call = call
        self._is_sharded = call.is_sharded
        self.changes = WeightChanges()
        self._checkpoints = checkpoints
        self._state = state
        self._copies = copies
        self._steps = steps
        self._status = status
        self._obstacle = call.obstacle
        # A single rank has no peer whose failure it could survive, but its group may grow.
        self._may_grow = call.is_task and runtime.config.run.elastic
        self._is_wanted = (group.world_size > 1 or self._may_grow) and runtime.config.run.recovers_from_memory
        self._num_shards = group.world_size if call.is_sharded else 1
        self._next_review = 0.0
        self._problems: dict[str, None] = {}
        self._num_reported = 0

    # What a survivor would do

    @property
    def mode(self) -> RecoveryMode:
        """What this rank would do if a peer failed now."""
        has_state = self._steps.sync_point is not None
        is_training = self._steps.phase is not StepPhase.FINISHED
        if (self._copies.is_active and is_training) or (has_state and self._copies.can_leave):
            return RecoveryMode.MEMORY
        if not self._checkpoints.is_enabled:
            return RecoveryMode.RESTART
        group = self._group
        # Without a shared volume, one pod must hold the states of all ranks.
        pods = group.world_size // group.local_world_size
        can_collect = not self._runtime.config.run.checkpoint.is_remote_only or pods <= ROWS_PER_RANK
        can_save = has_state and can_collect and not self._is_sharded
        return RecoveryMode.SURVIVOR_CHECKPOINT if can_save else RecoveryMode.CHECKPOINT

    @property
    def waits_for_restart(self) -> bool:
        """Whether the agent keeps this process after a failure, because any group could go on from what it leaves."""
        is_portable = not self._is_sharded or self._call.num_shards is not None
        can_leave = is_portable and not (self._copies.is_active or self._steps.has_early_updates)
        return can_leave and self.mode is RecoveryMode.MEMORY

    def announce(self) -> None:
        """Tell the agent the present mode."""
        self._status.set_mode(self.mode, can_resize=self.waits_for_restart)

    def start(self, *, captures_each_step: bool) -> None:
        """Choose what is kept in each step, once the state is tracked. Collective."""
        keeps_snapshots = self._is_wanted and not self._obstacle
        self._num_shards = self._call.num_shards or self._num_shards
        if (buddies := self._copies.buddies) is not None:
            self._num_shards = self.client.count_shards(self._group.world_size)
            buddies.join(self._group, self._num_shards, may_grow=self._may_grow)
        elif self._call.is_task and not self._runtime.is_supervised:
            keeps_snapshots = False  # Without an agent, nothing outlives a failure.
        elif keeps_snapshots:
            self.note_no_memory("the ranks were not started by the agent or by a shell")
        if self._is_sharded:
            keeps_snapshots &= buddies is not None and buddies.has_replicas
        self._steps.configure(keeps_snapshots=keeps_snapshots, captures_state=captures_each_step)
        self._steps.num_shards = self._num_shards
        self.announce()

    def disable_snapshots(self, obstacle: str = "") -> None:
        """Give up the state of the last step because of `obstacle`, or else of that of the call if it has one."""
        self._obstacle = obstacle or self._obstacle
        if self._obstacle:
            self._steps.configure(keeps_snapshots=False)
            if self._is_wanted and not self._copies.is_active:
                self._status.add_note(
                    f"a failure loses the steps since the last checkpoint: {self._obstacle}", self.mode
                )

    def note_no_memory(self, obstacle: str) -> None:
        """Say in the status why the state is not kept in memory."""
        if self._is_sharded or self._state.own_state:
            effect = COPIES_OFF
        elif self._checkpoints.is_enabled:
            effect = "the state is not kept in memory, so a recovery goes through the volume"
        else:
            effect = "the state is not kept in memory, and the job has no volume, so a failure starts training over"
        self._status.add_note(f"{effect}: {obstacle}", self.mode)

    def check_memory(self) -> None:
        """Find out whether the state still fits into memory, and tell the agent. Collective."""
        if (buddies := self._copies.buddies) is not None:
            buddies.check_memory(self._list_state)
            if buddies.obstacle and not self._obstacle:
                self.note_no_memory(buddies.obstacle)
        self.announce()

    def _list_state(self) -> Mapping[str, Any]:
        # A framework's whole state may be costly to assemble, but a shard and a task can leave out frozen weights.
        if (point := self._steps.sync_point) is None:
            return {"state": self._state.list_tensors()}
        weights = self.client.state_dict(point) if self._is_sharded or self._call.is_task else None
        own = self.client.rank_state_dict(point)
        return {"state": self._state.list_tensors(weights), "snapshot": point.snapshot, RANK_STATE: own}

    def _keep_as_shards(self, reason: str, buddies: BuddyCopies | None) -> None:
        """Replace the exchange in each step by copies of each rank's whole state. Collective."""
        self._state.own_state = reason
        if not self._steps.keeps_snapshots:
            return
        if buddies is not None:
            buddies.join(self._group, self._group.world_size)
        if buddies is None or not buddies.is_active:
            self.disable_snapshots(reason)
            return
        self._steps.configure(keeps_snapshots=False)
        self._steps.flags = replace(self._steps.flags, copy=True)
        self._status.add_note(f"a failure loses the steps since the last buddy copy: {reason}", self.mode)

    # Reviews

    def add_problem(self, lost: str, fix: str) -> None:
        """Record state that a recovery would not restore, as a noun phrase, and a sentence that says what to do."""
        self._problems[f"{lost} would be lost. {fix}"] = None

    def is_review_due(self) -> bool:
        """Return whether this rank asks for a review after the current step."""
        is_periodic = self._group.is_rank_zero and self._runtime.clock() >= self._next_review
        return (
            (is_periodic and self._steps.num_steps >= FIRST_REVIEWS[-1])
            or (self._steps.keeps_snapshots and bool(self._find_own_state()))
            or len(self._problems) > self._num_reported
            or self._runtime.checks.has_news
        )

    def review_before_save(self) -> None:
        """Find each rank's own state for a checkpoint, and keep a task's diverged replicas out. Collective."""
        if self._steps.num_steps and self._steps.phase is not StepPhase.FINISHED:
            self.review()

    def _find_own_state(self) -> str:
        """Return which state of this rank the exchange in each step cannot carry, or an empty string."""
        if self._steps.has_random_updates:
            return "the optimizer step draws random numbers"
        omitted = self._state.carried.describe_omitted()
        return omitted and f"each rank has its own value of {omitted}"

    def review(self) -> None:
        """Test the state, compare it between the replicas, and act on the outcome. Collective, at a sync point.

        Raises:
            RecoveryError: The replicas differ in the first step after one of them has stood in for all.
            InexactRecoveryError: Some state would be lost, and the job has set `spec.recovery.requireExact`.
        """
        began = self._runtime.clock()
        for lost, fix in self._state.find_problems():
            self.add_problem(lost, fix)
        own_state = self._state.own_state or (self._find_own_state() if self._steps.keeps_snapshots else "")
        has_unreported = self._steps.num_steps == 1 or len(self._problems) > self._num_reported
        requests = [has_unreported, bool(own_state), self._runtime.checks.has_news]
        (has_news, has_own_state, has_checks), differing = self.compare_replicas(requests)
        if _OPTIMIZER in differing and self._state.are_optimizers_equal:
            if self._runtime.checks.is_pending and self._copies.is_from_replica:
                self._runtime.checks.add_not_restored("each rank's own optimizer state, which no review had found yet")
            self._state.are_optimizers_equal = False
        if (differing or has_own_state) and (self._steps.keeps_snapshots or not self._state.own_state):
            if differing:
                own_state = f"each rank has its own {' and '.join(sorted(differing))}"
            reason = self._group.reduce_bytes_async(own_state.encode(), max)().decode()
            self._keep_as_shards(reason, self._copies.buddies)
        if has_checks and not self._runtime.checks.is_pending:
            self._runtime.checks.publish(self._group)
        if has_news:
            self._publish_problems()
        now = self._runtime.clock()
        self._next_review = now + (now - began) / MAX_TIME_FRACTION

    def compare_replicas(
        self, requests: Sequence[int] = (), *, is_final: bool = False
    ) -> tuple[list[int], frozenset[str]]:
        """Return the maximum of `requests`, and what differs between the replicas. Collective. See `review`."""
        state = self._state
        steps = self._steps
        checks = self._runtime.checks
        has_replicas = self._num_shards < self._group.world_size
        weights = self.client.list_weights() if has_replicas or self._call.is_task else ()
        digest, is_finite = digest_tensors(weights)
        weights = weights if has_replicas else ()
        checksums: dict[str, object] = {}
        if weights and state.optimizers is not None:
            checksums[_RATES] = _hash(digest_state(state.optimizers.list_learning_rates()))
            checksums[_OPTIMIZER] = _hash(state.optimizers.compute_checksums())
        if weights:
            checksums[_WEIGHTS] = digest
        numbers = [not is_finite, self.changes.is_new(digest), *requests]
        agreed = start_comparison(self._group, numbers, checksums, self._num_shards)()
        is_not_finite, is_new, *answers = agreed.numbers
        self.changes.add(steps.step, is_new=bool(is_new))
        if self._call.is_task and is_not_finite:
            raise NonFiniteError(
                f"parameters are NaN or infinite after step {steps.step}{' on another rank' if is_finite else ''}. "
                "Lower the learning rate, clip gradients, or inspect the data of this step"
            )
        if names := " and ".join(sorted(agreed.differing - {_OPTIMIZER})):
            checks.remove_passed(Check.REPLICAS)
            if state.are_replicas_equal:
                problem = f"the {names} differ between the ranks after step {steps.step}"
                self._handle_divergence(problem, digest, is_final=is_final)
            state.are_replicas_equal = False
        elif weights:
            checks.add_passed(Check.REPLICAS)
        return answers, agreed.differing

    def _handle_divergence(self, problem: str, digest: int, *, is_final: bool) -> None:
        """Report replicas that have begun to differ. A script may intend that, as in local SGD, but a task does not."""
        steps = self._steps
        checks = self._runtime.checks
        is_first_step = steps.num_steps <= 1
        if is_first_step and not is_final and checks.is_pending and self._copies.is_from_replica:
            self._copies.forget_step(steps, is_source_kept=True)
            raise RecoveryError(problem)
        if self._call.is_task:
            self._fail_minority(digest)
        if not is_final:  # A final hook may change the weights of one rank.
            self._status.add_note(
                f"{problem}, so each rank is treated as a shard. If the script does not intend that, check its "
                "synchronization and the hardware"
            )
        if checks.has_restored and (is_first_step or is_final):
            checks.add_not_restored(f"equal replicas ({problem})")
        elif checks.has_restored:
            checks.add_unchecked(f"whether the replicas differ on purpose ({problem})")

    def _fail_minority(self, digest: int) -> NoReturn:
        """Fail the ranks whose weights differ from most of their replicas, so that the others survive. Collective."""
        group = self._group
        step = self._steps.step
        digests = group.all_gather_int(digest)
        outliers = [find_minority(digests[shard :: self._num_shards]) for shard in range(self._num_shards)]
        if None in outliers or not any(outliers):
            self._copies.forget_step(self._steps, is_source_kept=False)
            raise DivergedError(
                f"replicas differ after step {step}, and there is no majority, so the group restarts from a checkpoint"
            )
        replica, shard = divmod(group.rank, self._num_shards)
        if replica in (minority := outliers[shard] or ()):
            agreeing = group.world_size // self._num_shards - len(minority)
            raise DivergedError(
                f"the replica of rank {group.rank} differs from the {agreeing} that agree after step {step}. "
                "The cause is faulty memory or a faulty processor, or code that changes parameters on one rank only"
            )
        group.barrier()  # The minority never joins it, so this reports their failure.
        raise PeerGoneError(f"a replica differs after step {step}")

    def _publish_problems(self) -> None:
        self._num_reported = len(self._problems)
        merged = self._group.reduce_bytes_async(json.dumps(list(self._problems)).encode(), _merge_problems)()
        problems = tuple(json.loads(merged))
        self.announce()
        if problems or self._state.is_testable:
            self._status.set_not_recoverable(problems)
        if problems and self._runtime.config.run.require_exact:
            self._copies.forget_step(self._steps, is_source_kept=True)
            raise InexactRecoveryError(
                f"a recovery would not be exact: {'. '.join(problems)}. The job fails because "
                "spec.recovery.requireExact is set"
            )


def _merge_problems(messages: Sequence[bytes]) -> bytes:
    return json.dumps(sorted({text for message in messages for text in json.loads(message)})[:_MAX_PROBLEMS]).encode()


def _hash(checksums: Mapping[str, str]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(checksums, sort_keys=True).encode())
