"""What `private_served` says of replicas on single ranks, where each of them is several ranks that hold one model together.

As `private_parts` has it, the ranks of a replica know the norm of each sample's whole gradient. Those of the first replica add the
whole noise of their parts to what they push, and no server updates without that.
"""

from __future__ import annotations

from typing_extensions import override

from disttrain_runtime.strategies.privacy.accounted_steps import AccountedToMeetings
from disttrain_runtime.strategies.privacy.private_parts import (
    PrivateParts,
    PrivatePipeline,
    PrivateShard,
    PrivateTensor,
)
from disttrain_runtime.strategies.sync.parameter_server.sharded import PipelineServed, Served, ShardServed, TensorServed


class PrivatePartsServed(AccountedToMeetings, PrivateParts, Served):
    """Comes before one of the ways to cut a model."""

    @property
    @override
    def expected(self) -> float:
        """Servers take the mean over the replicas, of the noise, too."""
        return self.task.batch_size / self.twins().size()

    @override
    def cover(self) -> None:
        if self.twins().rank() == 0:
            super().cover()


class PrivateTensorServed(PrivatePartsServed, PrivateTensor, TensorServed):
    """Layers are cut inside a replica."""


class PrivatePipelineServed(PrivatePartsServed, PrivatePipeline, PipelineServed):
    """A replica is a pipeline."""


class PrivateShardServed(PrivatePartsServed, PrivateShard, ShardServed):
    """`shard: hybrid`."""
