"""Differentially private SGD on replicas that train alone and average their models.

Rank r has samples of its own, i with i mod W = r, draws from them as `private` does, and adds all the noise by itself:

    g_r = ( Σ_i  g_i · min(1, C / |g_i|)  +  N(0, (σC)² I) ) · W / batch_size

A sample changes what one rank learns before all meet, and the model of that rank follows from gradients that have their noise: what averaging makes
of it tells no more. So epsilon is that of allReduce with the same noise multiplier, between two data sets of which one has an empty place where the
other has a sample. The mean of W such gradients has √W times the noise of allReduce's one: that is the price of H times fewer exchanges.

At a meeting all ranks have everything alike, moments too. So steps that are run again after a failure are the same release.
"""

from __future__ import annotations

from torch import Tensor
from typing_extensions import override

from disttrain_runtime.strategies.privacy.accountant import noise_key
from disttrain_runtime.strategies.privacy.accounted_steps import AccountedAlone
from disttrain_runtime.strategies.privacy.noise import noisy
from disttrain_runtime.strategies.privacy.private import Private
from disttrain_runtime.strategies.sync.model_averaging import ModelAveraging
from disttrain_runtime.trainer.data import Batch


class PrivateAlone(AccountedAlone, Private, ModelAveraging):
    """`private`'s gradients, `model_averaging`'s meetings."""

    @override
    def step(self, batch: Batch) -> Tensor:
        self.starts(batch)
        return ModelAveraging.step(self, batch)

    @override
    def backward(self, batch: Batch, share_of: float) -> Tensor:
        """Noise and all. How many samples there are is as secret as who they are: what is expected counts."""
        loss = self.clipped_anew(batch)
        key = noise_key(self.account.secret, self.account.span, batch.share.step, self.group.rank)
        factor = self.group.world_size / self.task.batch_size
        for parameter, part in zip(self._private.params, noisy(self.sums(), self.noise, key), strict=True):
            parameter.grad = part * factor
        return loss

    @override
    def count(self, own: float, total: float) -> None:
        """All weigh the same."""
        super().count(1, self.group.world_size)

    @override
    def _average_buffers(self) -> None:
        """They do not change (see `still`)."""
