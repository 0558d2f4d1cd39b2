"""Differentially private SGD whose sum is made by parameter servers, synchronously.

The gradient and the account are those of `private`: rank 0 adds the whole noise to what it pushes, and no server updates without rank 0's part.
Servers add in the order of ranks, so the steps since the last meeting, which are run again after a failure, are the same releases.
"""

from __future__ import annotations

from torch import Tensor
from typing_extensions import override

from disttrain_runtime.strategies.privacy.accounted_steps import AccountedToMeetings
from disttrain_runtime.strategies.privacy.private import Private
from disttrain_runtime.strategies.sync.parameter_server.synchronizer import ParameterServer
from disttrain_runtime.trainer.data import Batch


class PrivateServed(AccountedToMeetings, Private, ParameterServer):
    """`private`'s gradients, `parameter_server`'s updates and meetings."""

    @override
    def step(self, batch: Batch) -> Tensor:
        self.starts(batch)
        return ParameterServer.step(self, batch)

    @override
    def backward(self, batch: Batch, share_of: float) -> Tensor:
        """Servers take the mean over the ranks."""
        loss = self.clipped_anew(batch)
        for parameter, part in zip(self._private.params, self.covered(batch.share.step), strict=True):
            parameter.grad = part * (self.group.world_size / self.task.batch_size)
        return loss

    @override
    def rollback(self) -> None:
        """The servers' copy of the last meeting knows nothing of who has trained the model."""
        lineage = self.lineage
        super().rollback()
        self.lineage = lineage
