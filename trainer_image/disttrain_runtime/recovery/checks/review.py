"""`Reviewer`: tests the live state while there is no failure, so that a recovery does not restore a wrong one.

All ranks make a *review* together, at a sync point after the first steps of a process and before each snapshot and
checkpoint. It has two halves:

1. `find_problems` tests that the state can be saved and loaded. A *problem* is state that a recovery would lose. The
   job's status names it, and training continues unless the job requires exact recoveries. If it makes the state
   incomplete, the last checkpoint before it is kept, because a recovery would return there.
2. `check_state` looks for NaN and infinite values, and compares the replicas. A *finding* is damage that a return to an
   earlier state may heal. It goes to the operator, which restarts the ranks or lets them continue.

Scripts do on purpose much of what looks like damage: a mask contains infinities, `GradScaler` skips updates, and local
SGD lets replicas differ. So only a change is a finding, such as a difference between replicas that had agreed. Where
they have always differed, each rank gets files of its own in a checkpoint.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import xxhash

from disttrain_contract.messages import Finding
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.checks.weights import start_weight_digest
from disttrain_runtime.recovery.client import SessionClient, TrainingCall, WeightReview
from disttrain_runtime.recovery.damage.detector import Damage, DamageDetector
from disttrain_runtime.recovery.damage.handler import FindingHandler
from disttrain_runtime.recovery.damage.loss_scale import LossScale, ScaleTrend
from disttrain_runtime.recovery.damage.suspects import Vote
from disttrain_runtime.recovery.data.passes import STREAM_OBSTACLE
from disttrain_runtime.recovery.repeats.check import RepeatCheck
from disttrain_runtime.recovery.restore.completeness import CompletenessGuard
from disttrain_runtime.recovery.snapshots.background import DeferredCheck
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.recovery.sync.comparison import start_comparison
from disttrain_runtime.recovery.tracking.records import CheckedState
from disttrain_runtime.serialization.digests import digest_state
from disttrain_runtime.system.lookups import allow_changes, reuse_lookups
from disttrain_runtime.torch_compat.ddp import has_hook_state, has_skipped_reduction
from disttrain_runtime.torch_compat.devices import has_cudnn_dropout

MAX_TIME_FRACTION = 0.004
"""The fraction of the time that periodic reviews may take in a job without snapshots."""
MAX_LOSS_REVIEW_FRACTION = 0.01
"""The fraction of the time for the reviews that losses request because they are not finite, which may be harmless."""
EXTRA_TRACED_STEPS = 20
"""For how many steps after the step of an earlier finding the gradients are still traced."""
MAX_UNCHECKED_SKIPS = 8
"""How many updates `GradScaler` may skip within one step of a loop before its scale is read."""

_WEIGHTS, _RATES, _OPTIMIZER = "weights", "learning rates", "optimizer state"
_MAX_PROBLEMS = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class _Compared:
    """The outcome of one check. All but `digest` and `checksums` are equal on all ranks.

    Attributes:
        digest: The digest of this rank's weights.
        checksums: This rank's checksum of each part of the state that was compared.
        differing: The parts that differ between replicas.
        damage: The worst damage of any rank.
        is_scale_falling: Whether `GradScaler` has skipped the last update.
        is_scale_below_one: Whether its scale has also fallen that far.
        has_trained: Whether any weights differ from the initial ones.
        has_changed: Whether any weights differ from the previous check.
        has_news: Whether any rank has found something that the status does not say yet.
        has_suspect_loss: Whether any rank has had a loss that was not finite since the previous check.
    """

    step: int
    digest: str
    checksums: Mapping[str, object]
    differing: frozenset[str]
    damage: Damage
    is_scale_falling: bool
    is_scale_below_one: bool
    has_trained: bool
    has_changed: bool
    has_news: bool
    has_suspect_loss: bool


class Reviewer:
    """The checks of one training call on one rank.

    Attributes:
        repeats: Compares the steps that a recovery repeats.
        detector: Finds damaged state.
        loss_scale: Follows the `GradScaler`, if there is one.
        finding_seconds: How long the last check has waited for the operator, which is not part of its cost.
        num_shards: Rank r is a replica of rank r modulo this number.
    """

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        call: TrainingCall,
        state: CheckedState,
        repeats: RepeatCheck,
        status: CallStatus,
        handler: FindingHandler,
        guard: CompletenessGuard,
    ) -> None:
        self._guard = guard
        self._tested: set[str] = set()
        """The problems that a test of the state has found at any time. They may have ended since."""
        self._runtime = runtime
        self._group = group
        self._call = call
        self._state = state
        self._status = status
        self.repeats = repeats
        self.num_shards = group.world_size if call.is_sharded else 1
        self._next_review = 0.0
        self._digest: str | None = None
        """The digest of this rank's weights at the last check."""
        self._num_reported = -1
        """How many of this rank's problems are published. It starts below zero, so that having none is news too."""
        self._handler = handler
        self.detector = DamageDetector(group, state)
        self._non_finite: Finding | None = None
        """The finding with which training has continued, until the values are finite again."""
        self._divergence: Finding | None = None
        """The same until the replicas agree again."""
        self._next_loss_review = self.finding_seconds = 0.0
        self._has_seen_suspect_loss = False
        self.loss_scale = LossScale()
        self._initial_digest: str | None = None
        """The digest of this rank's weights before their first update."""
        self._has_begun = False
        self._compared_step = 0
        """The last step after which the replicas were compared or restored."""
        self._unreduced_step = 0
        """The last step in which DDP did not average the gradients, as under `no_sync`."""
        self._intact_step = 0
        """The last step after which the state was checked or restored, and was finite."""

    def record_start(self, client: SessionClient, step: int) -> None:
        """Take the restored state as intact, and trace the next steps if they have led to a finding before."""
        if self._state.restored_attempt:
            self._intact_step = self._compared_step = step
            self.detector.check_values(client)
            self.detector.allow_values()
            # A task seeds the generators in each step, and so cuDNN's too.
            if not self._call.is_task and any(map(has_cudnn_dropout, self._state.list_models())):
                lost = "the random state of cuDNN's dropout in the recurrent layers"
                self._runtime.checks.add_not_restored(lost, kind=Deviation.RANDOM)
        if self._call.is_task:  # A script may still change its weights before its first step.
            self.begin_step(client)
        damaged_step = self._runtime.config.identity.damaged_step
        repeats_damaged_step = step < damaged_step
        # Without a restored step, only a task is sure to repeat the same training. A script may have several calls.
        is_same_training = step > 0 or self._call.is_task
        if repeats_damaged_step and is_same_training:
            self._start_trace(damaged_step)
            if self._state.is_scale_falling:
                lost = f"the updates that GradScaler had skipped up to step {step}"
                # Healthy training skips updates too, and no earlier state would tell which of these were needed.
                self._runtime.checks.add_not_restored(lost, Check.WEIGHTS, kind=Deviation.RANDOM)

    def _start_trace(self, step: int) -> None:
        """Record for each step until shortly after this one whether it is finite, to find where a NaN begins."""
        if self._call.compares_steps and not self.detector.trace.is_active:
            self.detector.trace.start(step + EXTRA_TRACED_STEPS)

    def begin_step(self, client: SessionClient) -> None:
        """Record the weights before their first update. Only that waits for the device."""
        has_initial_weights = not self._has_begun and not self._state.has_trained
        if has_initial_weights:
            self._has_begun = True
            with suppress(Exception):  # A lazy module has no values yet, so its first check takes this place.
                read_digest, is_finite = start_weight_digest(client.list_weights())
                self._initial_digest = read_digest()
                self.detector.record_masks(client, are_weights_finite=is_finite)

    def end_step(self, client: SessionClient, step: int) -> None:
        """Record the facts about a step that the next review needs. This does not communicate."""
        if any(map(has_skipped_reduction, client.list_wrappers())):
            self._unreduced_step = step
        self.loss_scale.num_updates = 0
        self.detector.end_step(client, step)

    def check_skipped_updates(self, client: SessionClient, step: int) -> None:
        """Look for a collapsed loss scale in a loop for which a skipped update is not a step.

        Such a loop reaches no sync point while `GradScaler` skips every update, so no review would notice. Collective
        once the scale has collapsed.
        """
        is_reported = self._non_finite is not None and not self._non_finite.may_be_harmless
        # A few skipped updates are normal while the scale settles, and reading it waits for the device.
        has_many_skips = self.loss_scale.num_updates > MAX_UNCHECKED_SKIPS
        if is_reported or not has_many_skips:
            return
        self.detector.end_step(client, step + 1)
        if (trend := self.loss_scale.read_trend(step)) is ScaleTrend.BELOW_ONE:
            self._start_trace(step)
        elif trend is ScaleTrend.COLLAPSED:
            self._group.wait_for_device()
            self.check_state(client, step)

    @property
    def is_scale_falling(self) -> bool:
        """Whether the last check has followed a skipped update, which may be the first sign of a fault."""
        return self._state.is_scale_falling and self.is_finite

    @property
    def is_finite(self) -> bool:
        """Whether the last check has found no damaged values on any rank, so that the state may be saved."""
        return self._non_finite is None

    def publish_checks(self) -> None:
        """Report the results of the restore's checks. Collective."""
        checks = self._runtime.checks
        self._guard.check()
        if not self._state.is_restored:
            checks.add_unchecked("the state in a checkpoint that has no digests")
        if not self._call.checks_data_position:
            checks.add_unchecked("the data position and the other state that the integration restores itself")
        checks.publish(self._group)

    # Reviews

    @property
    def has_news(self) -> bool:
        """Whether this rank has found something that the status does not say yet."""
        has_new_problem = len(self._status.problems) > self._num_reported
        return has_new_problem or self._runtime.checks.has_news or self._guard.has_news

    @property
    def has_suspect_loss(self) -> bool:
        """Whether this rank should request a review because of a loss that was not finite."""
        return bool(self.repeats.non_finite_step) and self._runtime.clock() >= self._next_loss_review

    def is_due(self, at: float) -> bool:
        """Return whether a periodic review is due at this reading of the clock."""
        return at >= self._next_review

    def review(self, client: SessionClient, step: int) -> bool:
        """Test the state, compare it between the replicas, and return whether it may be saved. Collective.

        Raises:
            InexactRecoveryError: Some state would be lost, and the job has set `spec.recovery.requireExact`.
        """
        began = self._runtime.clock()
        self.find_problems(client, step)
        has_news = self.check_state(client, step)
        if has_news:
            self.publish_news()
        now = self._runtime.clock()
        seconds = now - began - self.finding_seconds
        self._next_review = now + seconds / MAX_TIME_FRACTION
        if self._has_seen_suspect_loss:
            self._next_loss_review = now + seconds / MAX_LOSS_REVIEW_FRACTION
        return self.is_finite

    def find_problems(self, client: SessionClient, step: int) -> None:
        """Test whether the state can be saved and loaded, which is the first half of a review. Collective."""
        checks = self._runtime.checks
        self.repeats.report_progress()
        with allow_changes():
            client.prepare_review()
        data_obstacle = STREAM_OBSTACLE
        if not checks.has_stream_without_state:
            data_obstacle = client.describe_data_obstacle()
        self._status.report_restart_obstacle(script_files.current.describe_set_up_obstacle() or data_obstacle)
        if data_obstacle and client.has_consumed_input():
            self._guard.record_consumed_input()
        with reuse_lookups():
            found = {self._status.add_problem(*problem) for problem in self._state.find_problems(step)}
        self._tested |= found
        ended = self._tested - found
        kinds = [kind for problem, kind in self._status.problems.items() if problem not in ended]
        self._guard.record_review(step, is_incomplete=Deviation.INCOMPLETE in kinds)
        self._guard.check()

    def check_state(self, client: SessionClient, step: int, *, is_final: bool = False) -> bool:
        """Look for damaged values and differing replicas, which is the second half of a review. Collective.

        After a finding, this returns only if training continues with it.

        Args:
            client: The training call.
            step: The number of completed steps.
            is_final: Whether training has ended, after which a hook may have changed the weights of a single rank.

        Returns:
            Whether any rank has found something that the status does not say yet.
        """
        with reuse_lookups():
            compared = self._start_comparison(client, step)(self._group)
        self._digest = compared.digest
        self._has_seen_suspect_loss = compared.has_suspect_loss
        self._state.is_scale_falling = compared.is_scale_falling
        if compared.is_scale_below_one:
            self._start_trace(step)
        self.finding_seconds = 0.0
        self._judge_values(compared.damage, step)
        self.repeats.non_finite_step = 0
        self._status.report_weights(is_finite=self.is_finite)
        if not self.is_finite:
            return compared.has_news
        names = (name for name in (_WEIGHTS, _RATES, _OPTIMIZER) if name in compared.differing)
        differing = {name: compared.checksums.get(name) for name in names}
        if (finding := self._find_divergence(client, step, differing, is_final=is_final)) is not None:
            self._report_finding(finding)
            self._divergence = finding
        self.detector.trace.clear()
        self._record_check(client, compared, finding, is_final=is_final)
        return compared.has_news

    @property
    def can_defer_check(self) -> bool:
        """Whether the last checks have left no question open that the next one must answer at once."""
        return self.is_finite and not self._state.is_scale_falling

    def defer_check(self, client: SessionClient, step: int) -> DeferredCheck:
        """Begin a check for a background snapshot, which reads the large tensors later. This does not communicate.

        Such a check only confirms that nothing is new. Anything else is left to a blocking check at a later step, which
        has the live state to find the cause.

        Returns:
            A collective for the snapshot's thread. It returns a function that records the passed check, or None if the
            snapshot must be discarded.
        """
        compare = self._start_comparison(client, step)
        known_differences: set[str] = set()
        if not self._state.are_replicas_equal:
            known_differences |= {_WEIGHTS, _RATES}
        if not self._state.are_optimizers_equal:
            known_differences.add(_OPTIMIZER)

        def finish(group: Group) -> Callable[[], None] | None:
            compared = compare(group)
            may_be_damaged = bool(compared.damage) or compared.is_scale_falling or compared.has_suspect_loss
            has_new_difference = bool(compared.differing - known_differences)
            if may_be_damaged or has_new_difference:
                return None
            return lambda: self._record_check(client, compared)

        return finish

    def _start_comparison(self, client: SessionClient, step: int) -> Callable[[Group], _Compared]:
        """Measure this rank's state, and return a collective that compares it with the other ranks.

        A background snapshot must have read the large tensors before it calls that collective.
        """
        optimizers, num_shards = self._state.optimizers, self.num_shards
        weights = client.list_weights()
        read_digest, is_finite = start_weight_digest(weights)
        readers: dict[str, Callable[[], object]] = {}
        has_replicas = bool(weights) and num_shards < self._group.world_size
        if has_replicas and not self._state.has_local_steps:  # With a strategy such as DiLoCo, they differ by design.
            readers[_WEIGHTS] = read_digest
            if optimizers is not None:
                rates = digest_state(optimizers.list_learning_rates())
                read_optimizers = optimizers.start_checksums()
                readers[_RATES] = lambda: _hash(rates)
                readers[_OPTIMIZER] = lambda: _hash(read_optimizers())
        own_damage = self.detector.check_values(client, are_weights_finite=is_finite)
        trend = self.loss_scale.read_trend(step)
        if trend is ScaleTrend.COLLAPSED:
            own_damage = max(own_damage, Damage.LOSS_SCALE)
        # These are read now, because training may have continued when the collective runs.
        numbers = [own_damage, trend, self.has_news, self.repeats.non_finite_step]
        initial_digest, previous_digest = self._initial_digest, self._digest

        def compare(group: Group) -> _Compared:
            digest = read_digest()
            checksums = {name: read() for name, read in readers.items()}
            changes = [digest != initial_digest, digest != previous_digest]
            agreed = start_comparison(group, [*numbers, *changes], checksums, num_shards)()
            # Each number is now the maximum over the ranks.
            damage, worst_trend, has_news, loss_step, has_trained, has_changed = agreed.numbers
            return _Compared(
                step=step,
                digest=digest,
                checksums=checksums,
                differing=agreed.differing,
                damage=Damage(damage),
                is_scale_falling=bool(worst_trend),
                is_scale_below_one=worst_trend == ScaleTrend.BELOW_ONE,
                has_trained=bool(has_trained),
                has_changed=bool(has_changed),
                has_news=bool(has_news),
                has_suspect_loss=bool(loss_step),
            )

        return compare

    def _record_check(
        self, client: SessionClient, compared: _Compared, finding: Finding | None = None, *, is_final: bool = False
    ) -> None:
        """Record a check that has found finite values."""
        step = compared.step
        if not compared.is_scale_falling:  # Finite weights prove nothing while the updates are skipped.
            self._intact_step = step
            if finding is None:
                self._status.verified_step = step
        self._compared_step, self._digest = step, compared.digest
        self._state.has_trained |= compared.has_trained
        are_equal = compared.differing <= {_OPTIMIZER}
        client.check_weights(
            WeightReview(step=step, has_changed=compared.has_changed, are_replicas_equal=are_equal, finding=finding)
        )
        # Shards without replicas, and the replicas of a strategy with local steps, are not compared.
        were_replicas_compared = bool(compared.checksums or compared.differing)
        if were_replicas_compared:
            self._record_replicas(compared.differing, step, is_final=is_final)

    # Findings

    def _judge_values(self, damage: Damage, step: int) -> None:
        """Report damaged values when they appear, and when they are gone or have proved harmless. Collective."""
        known = self._non_finite
        if known is None:
            if damage:
                self._report_non_finite(damage, step)
            return
        # For example, training has continued with an infinite weight, and now there is a NaN. The operator has not
        # decided on that yet.
        has_worsened = known.may_be_harmless and not damage.may_be_harmless
        if has_worsened:
            self._report_resolved(known)
            self._report_non_finite(damage, step)
            return
        # A moment that has overflowed, or a mask that was set late, must not cost a working model its checkpoints.
        is_overflowed_moment = damage is Damage.OPTIMIZER
        is_late_mask = damage is Damage.INFINITE_WEIGHTS and not self._has_seen_suspect_loss
        has_trained_since = step > known.step
        has_proved_harmless = (is_overflowed_moment or is_late_mask) and has_trained_since
        if not damage or has_proved_harmless:
            self.detector.allow_values()
            self._non_finite = None
            self._report_resolved(known)

    def _report_non_finite(self, damage: Damage, step: int) -> None:
        """Report new damage and the ranks on which it began. If training continues, it is not saved. Collective."""
        # A rank stands out from its replicas only if they were once seen to be intact and equal.
        num_shards = self._group.world_size
        had_equal_replicas = self._intact_step > 0 and self._state.are_replicas_equal
        if had_equal_replicas:
            num_shards = self.num_shards
        finding = self.detector.describe_non_finite(damage, step, self.repeats.non_finite_step, num_shards)
        # A NaN after rising losses points to the training itself, such as its learning rate, and not to the hardware.
        self._status.check_losses()
        has_risen = bool(self._group.is_rank_zero and self._status.progress.has_rising_loss())
        finding = replace(finding, follows_rising_loss=bool(self._group.all_reduce_max([has_risen])[0]))
        self._report_finding(finding)
        self._non_finite = finding
        self._status.add_note("the state has been NaN or infinite, and gets no snapshot or checkpoint while it is")

    def _report_resolved(self, finding: Finding) -> None:
        self._runtime.reporter.report_observation(replace(finding, is_resolved=True))

    def _find_divergence(
        self, client: SessionClient, step: int, differing: Mapping[str, object], *, is_final: bool
    ) -> Finding | None:
        """Return a finding if the replicas differ in a part in which they had agreed. Collective.

        `differing` has this rank's checksum of each part that differs.
        """
        state = self._state
        is_new_difference = bool(differing) and state.are_replicas_equal
        if not is_new_difference:
            return None
        # After the check of the last step, a final hook may change the weights of one rank.
        follows_last_check = is_final and step == self._compared_step
        # Equal initial weights prove nothing, because ranks that train separately may share a seed.
        had_agreed = state.has_trained and not follows_last_check
        must_be_equal = {
            _WEIGHTS: had_agreed or self._call.is_task,  # The runtime itself synchronizes the replicas of a task.
            _OPTIMIZER: had_agreed and state.are_optimizers_equal,  # Under ZeRO, each rank has always had its own.
        }
        parts = {name: checksum for name, checksum in differing.items() if must_be_equal.get(name)}
        if not parts:
            return None
        excused = self._list_excused_votes(
            client,
            has_different_rates=_RATES in differing,
            has_optimizer_diverged=_OPTIMIZER in parts,
            is_final=is_final,
        )
        return self.detector.describe_divergence(client, step, parts, self.num_shards, excused=excused)

    def _list_excused_votes(
        self, client: SessionClient, *, has_different_rates: bool, has_optimizer_diverged: bool, is_final: bool
    ) -> set[Vote]:
        """Return the divisions of the replicas for which the script itself may have made most tensors differ."""
        if self._call.is_task:
            return set()
        # A script may switch to local SGD after a warm-up, with `no_sync` or with a communication hook.
        has_local_steps = self._unreduced_step > self._compared_step or _has_stateful_hook(client)
        # The rates differ if, for example, a scheduler follows each rank's own validation loss.
        has_own_updates = has_local_steps or has_different_rates or not self._state.are_optimizers_equal
        if has_own_updates:
            return set(Vote)
        if not is_final:
            return set()
        # A final hook may load the best weights on one rank. That leaves the optimizer as it is, so it does not explain
        # an optimizer that disagrees with the majority.
        if has_optimizer_diverged:
            return set(Vote) - {Vote.MAJORITY}
        return set(Vote)

    def _report_finding(self, finding: Finding) -> None:
        """Hand a finding to the operator. This returns only if training continues with it."""
        began = self._runtime.clock()
        finding = replace(finding, verified_step=self._intact_step)
        with self._status.progress.paused():
            self._handler.handle(finding, is_restored=bool(self._state.restored_attempt))
        self.finding_seconds = self._runtime.clock() - began

    def _record_replicas(self, differing: frozenset[str], step: int, *, is_final: bool) -> None:
        """Remember which parts differ between the replicas, so that each rank saves its own from now on."""
        state, checks = self._state, self._runtime.checks
        state.are_optimizers_equal &= _OPTIMIZER not in differing
        self._status.has_equal_replicas = differing <= {_OPTIMIZER}
        if self._divergence is not None and _WEIGHTS not in differing and step > self._divergence.step:
            self._report_resolved(self._divergence)  # The script may synchronize its replicas now and then.
            self._divergence = None
        if names := " and ".join(sorted(differing - {_OPTIMIZER})):
            checks.add_failed(Check.REPLICAS)
            # A script may intend this, as in local SGD, and a final hook may change the weights of one rank.
            has_begun_during_training = state.are_replicas_equal and not is_final
            if has_begun_during_training:
                self._status.add_note(
                    f"the {names} differ between the ranks after step {step}, so each rank is treated as a shard. If "
                    "the script does not intend that, check its synchronization and the hardware"
                )
            state.are_replicas_equal = False
        else:
            checks.add_passed(Check.REPLICAS)

    def publish_news(self) -> None:
        """Put the problems and the results of checks of all ranks into the status. Collective.

        Raises:
            InexactRecoveryError: Some state would be lost, and the job has set `spec.recovery.requireExact`.
        """
        self._guard.check()
        if not self._runtime.checks.is_pending:
            self._runtime.checks.publish(self._group)
        self._num_reported = len(self._status.problems)
        merged = self._group.reduce_bytes_async(json.dumps(list(self._status.problems)).encode(), _merge_problems)()
        problems = tuple(json.loads(merged))
        # An empty list says that all state is recoverable, which is not known of a state that cannot be tested.
        is_conclusive = bool(problems) or self._state.is_testable
        is_incomplete = self._guard.agree_on_incomplete_step(self._group)
        if is_conclusive:
            self._status.set_not_recoverable(problems, is_incomplete=is_incomplete)
        # An object that may be a cache fails such a job only if the repeated steps differ.
        is_certain = any(kind is not Deviation.UNCERTAIN for kind in self._status.problems.values())
        if problems and self._runtime.config.run.require_exact and self._group.all_reduce_max([is_certain])[0]:
            self._group.barrier()  # The first rank that fails ends the others.
            raise InexactRecoveryError(
                f"a recovery would not be exact: {'. '.join(problems)}. The job fails because "
                "spec.recovery.requireExact is set"
            )


def _has_stateful_hook(client: SessionClient) -> bool:
    """Return whether DDP has a communication hook with state, such as PowerSGD or post-local SGD."""
    return any(map(has_hook_state, client.list_wrappers()))


def _merge_problems(messages: Sequence[bytes]) -> bytes:
    return json.dumps(sorted({text for message in messages for text in json.loads(message)})[:_MAX_PROBLEMS]).encode()


def _hash(checksums: Mapping[str, str]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(checksums, sort_keys=True).encode())
