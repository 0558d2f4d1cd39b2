"""Check: `Reviewer` finds out what a recovery would restore while there is no failure.

The ranks review their state together after the first steps of a process, and before each snapshot and checkpoint. They
test that it can be saved and loaded, and compare it between the replicas instead of assuming that it is equal. Where it
differs, each rank gets files of its own in a checkpoint.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

import xxhash

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import InexactRecoveryError, WorkerError
from disttrain_runtime.rank.checks import Check
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SessionClient, TrainingCall, WeightReview
from disttrain_runtime.recovery.comparison import start_comparison
from disttrain_runtime.recovery.repeats.check import RepeatCheck
from disttrain_runtime.recovery.snapshot.records import CheckedState
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.recovery.weights import digest_weights
from disttrain_runtime.serialization.digests import digest_state
from disttrain_runtime.torch_compat.ddp import has_hook_state

MAX_TIME_FRACTION = 0.004
"""The fraction of the time that periodic reviews may take in a job without snapshots."""

_WEIGHTS, _RATES, _OPTIMIZER = "weights", "learning rates", "optimizer state"
_MAX_PROBLEMS = 5


class Reviewer:
    """The checks of one training call on one rank.

    Attributes:
        repeats: Compares the steps that a recovery repeats.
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
    ) -> None:
        self._runtime = runtime
        self._group = group
        self._call = call
        self._state = state
        self._status = status
        self.repeats = repeats
        self.num_shards = group.world_size if call.is_sharded else 1
        self._next_review = 0.0
        self._digest: int | None = None
        self._num_reported = -1

    def publish_checks(self) -> None:
        """Report what the restore has verified. Collective."""
        checks = self._runtime.checks
        if not self._state.is_restored:
            checks.add_unchecked("the state in a checkpoint that has no digests")
        if not self._call.checks_data_position:
            checks.add_unchecked("the data position and the other state that the integration restores itself")
        checks.publish(self._group)

    # Reviews

    @property
    def has_news(self) -> bool:
        """Whether this rank has found something that the status does not say yet."""
        return len(self._status.problems) > self._num_reported or self._runtime.checks.has_news

    def is_due(self, at: float) -> bool:
        """Return whether a periodic review is due at this reading of the clock."""
        return at >= self._next_review

    def review(self, client: SessionClient, step: int) -> bool:
        """Test the state and compare it between the replicas. Return whether all weights are finite. Collective.

        Raises:
            InexactRecoveryError: Some state would be lost, and the job has set `spec.recovery.requireExact`.
        """
        checks = self._runtime.checks
        began = self._runtime.clock()
        self.repeats.report_progress()
        client.prepare_review()
        if self._num_reported < 0 and any(map(has_hook_state, client.list_wrappers())):
            lost = "the state of DDP's communication hook"
            self._status.add_problem(lost, "Use a hook without state, such as bf16_compress_hook")
            if checks.is_pending:
                checks.add_not_restored(lost)
        for lost, fix in self._state.find_problems(step):
            self._status.add_problem(lost, fix)
        weights, has_news = self.compare_replicas(client, step)
        if has_news:
            if not checks.is_pending:
                checks.publish(self._group)
            self._publish_problems()
        now = self._runtime.clock()
        self._next_review = now + (now - began) / MAX_TIME_FRACTION
        return weights.are_all_finite

    def compare_replicas(
        self, client: SessionClient, step: int, *, is_final: bool = False
    ) -> tuple[WeightReview, bool]:
        """Record what differs between the replicas. Return that, and whether any rank `has_news`. Collective."""
        state = self._state
        checks = self._runtime.checks
        weights = client.list_weights()
        digest, is_finite = digest_weights(weights)
        checksums: dict[str, object] = {}
        if weights and self.num_shards < self._group.world_size:
            checksums[_WEIGHTS] = digest
            if state.optimizers is not None:
                checksums[_RATES] = _hash(digest_state(state.optimizers.list_learning_rates()))
                checksums[_OPTIMIZER] = _hash(state.optimizers.compute_checksums())
        numbers = [not is_finite, digest != self._digest, self.has_news]
        self._digest = digest
        agreed = start_comparison(self._group, numbers, checksums, self.num_shards)()
        is_not_finite, has_changed, has_news = map(bool, agreed.numbers)
        names = " and ".join(sorted(agreed.differing - {_OPTIMIZER}))
        review = WeightReview(
            step=step,
            digest=digest,
            is_finite=is_finite,
            are_all_finite=not is_not_finite,
            has_changed=has_changed,
            are_replicas_equal=not names,
        )
        try:
            client.check_weights(review)
        except WorkerError:
            self.repeats.clear()
            raise
        self._status.report_weights(is_finite=is_finite)
        state.are_optimizers_equal &= _OPTIMIZER not in agreed.differing
        if names:
            checks.add_failed(Check.REPLICAS)
            # A script may intend this, as in local SGD, and a final hook may change the weights of one rank.
            if state.are_replicas_equal and not is_final:
                self._status.add_note(
                    f"the {names} differ between the ranks after step {step}, so each rank is treated as a shard. If "
                    "the script does not intend that, check its synchronization and the hardware"
                )
            state.are_replicas_equal = False
        elif checksums:
            checks.add_passed(Check.REPLICAS)
        return review, has_news

    def _publish_problems(self) -> None:
        self._num_reported = len(self._status.problems)
        merged = self._group.reduce_bytes_async(json.dumps(list(self._status.problems)).encode(), _merge_problems)()
        problems = tuple(json.loads(merged))
        if problems or self._state.is_testable:
            self._status.set_not_recoverable(problems)
        if problems and self._runtime.config.run.require_exact:
            self._group.barrier()  # The first rank that fails ends the others.
            raise InexactRecoveryError(
                f"a recovery would not be exact: {'. '.join(problems)}. The job fails because "
                "spec.recovery.requireExact is set"
            )


def _merge_problems(messages: Sequence[bytes]) -> bytes:
    return json.dumps(sorted({text for message in messages for text in json.loads(message)})[:_MAX_PROBLEMS]).encode()


def _hash(checksums: Mapping[str, str]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(checksums, sort_keys=True).encode())
