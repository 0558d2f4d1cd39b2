"""`WeightCheck`: fails a `Task` whose weights are not finite or differ between replicas, before anything keeps them."""

from __future__ import annotations

from typing import NoReturn

from disttrain_runtime.errors import DivergedError, NonFiniteError, PeerGoneError
from disttrain_runtime.recovery.client import WeightReview
from disttrain_runtime.recovery.weights import WeightChanges, digest_tensors, find_minority
from disttrain_runtime.strategies.strategy import Strategy


class WeightCheck:
    """Acts on the session's reviews. A script may let its replicas differ on purpose, but a task does not.

    Attributes:
        changes: Whether the weights still change.
    """

    def __init__(self, strategy: Strategy) -> None:
        self._strategy = strategy
        self.changes = WeightChanges()

    def run(self, review: WeightReview) -> None:
        """Raise `NonFiniteError` or `DivergedError` if training must not continue. Collective."""
        self.changes.add(review.step, is_new=review.has_changed)
        if not review.are_all_finite:
            place = " on another rank" if review.is_finite else ""
            raise NonFiniteError(
                f"parameters are NaN or infinite after step {review.step}{place}. "
                "Lower the learning rate, clip gradients, or inspect the data of this step"
            )
        if not review.are_replicas_equal:
            self._fail_minority(review)
        if not digest_tensors(self._strategy.rank_local_tensors())[1]:
            raise NonFiniteError(f"the parameters of this replica are NaN or infinite after step {review.step}")

    def _fail_minority(self, review: WeightReview) -> NoReturn:
        """Blame the ranks whose weights differ from most of their replicas. Collective."""
        group = self._strategy.group
        num_shards = self._strategy.num_shards
        step = review.step
        digests = group.all_gather_int(review.digest)
        outliers = [find_minority(digests[shard::num_shards]) for shard in range(num_shards)]
        if None in outliers or not any(outliers):
            raise DivergedError(
                f"replicas differ after step {step}, and there is no majority that would identify the faulty one"
            )
        replica, shard = divmod(group.rank, num_shards)
        if replica in (minority := outliers[shard] or ()):
            agreeing = group.world_size // num_shards - len(minority)
            raise DivergedError(
                f"the replica of rank {group.rank} differs from the {agreeing} that agree after step {step}. "
                "The cause is faulty memory or a faulty processor, or code that changes parameters on one rank only"
            )
        group.barrier()  # The minority never joins it, so this reports their failure.
        raise PeerGoneError(f"a replica differs after step {step}")
