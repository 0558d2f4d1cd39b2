"""What `private_alone` says of replicas on single ranks, where each of them is several ranks that hold one model together.

As `private_parts` has it, the ranks of a replica know the norm of each sample's whole gradient, and each adds the noise of its part: here all of it,
another one in each replica. Parts become their mean over the replicas at a meeting, as in `apart`.
"""

from __future__ import annotations

from typing_extensions import override

from disttrain_runtime.strategies.privacy.accountant import noise_key
from disttrain_runtime.strategies.privacy.accounted_steps import AccountedAlone
from disttrain_runtime.strategies.privacy.private_parts import (
    PrivateParts,
    PrivatePipeline,
    PrivateShard,
    PrivateTensor,
)
from disttrain_runtime.strategies.sync.local_sgd_sharded import Apart, PipelineApart, ShardApart, TensorApart
from disttrain_runtime.trainer.data import Batch


class PrivatePartsAlone(AccountedAlone, PrivateParts, Apart):
    """Comes before one of the ways to cut a model."""

    @override
    def total(self, batch: Batch) -> float:
        """All replicas weigh the same."""
        self.count(batch.share.step, 1.0, 1 / self.twins().size())
        return super().total(batch)

    @property
    @override
    def expected(self) -> float:
        return self.task.batch_size / self.twins().size()

    @override
    def noise_key(self, step: int) -> bytes:
        return noise_key(self.account.secret, self.account.span, step, self.twins().rank())


class PrivateTensorAlone(PrivatePartsAlone, PrivateTensor, TensorApart):
    """Layers are cut inside a replica."""


class PrivatePipelineAlone(PrivatePartsAlone, PrivatePipeline, PipelineApart):
    """A replica is a pipeline."""


class PrivateShardAlone(PrivatePartsAlone, PrivateShard, ShardApart):
    """`shard: hybrid`."""
