"""DP-FedAvg, which protects all the data of one worker.

Each of W workers (replicas) trains on its own partition of the data. At a sync point, with the global parameters c and
worker r's parameters x_r:

    d_r = c - x_r        Δ = ( Σ_r d_r · min(1, C / ‖d_r‖) + N(0, (σC)² I) ) / W

The DiLoCo synchronizer then takes its outer step with Δ. Every sync point is one release, and all workers take part
with equal weights. Each worker adds noise of variance (σC)² / W before it sends anything, so no message is noise-free.
The ranks of a worker divide its batches and sum their gradients, so their number changes neither C nor the noise.

Nothing else that depends on a worker's data may leave it. The optimizer state is therefore reset at every sync point
and never saved, and buffers must not change. This also makes a round a function of the global parameters, the step and
the worker, so a round that is repeated after a failure is the same release.

Source: McMahan et al. 2018, "Learning Differentially Private Recurrent Language Models".
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_contract.strategy import Privacy
from disttrain_runtime.distributed.buckets import BufferPool, pack, unpack
from disttrain_runtime.distributed.group import Group, all_reduce_async
from disttrain_runtime.errors import NonFiniteError, TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.sampler import BatchSlice, SampleOrder
from disttrain_runtime.task.strategies.privacy.budget import ReleaseSchedule
from disttrain_runtime.task.strategies.privacy.gaussian import GaussianMechanism
from disttrain_runtime.task.strategies.privacy.noise import add_noise_, add_shard_noise_
from disttrain_runtime.task.strategies.privacy.sampling import select_from_partition
from disttrain_runtime.task.strategies.privacy.validation import check_buffers_unchanged

_CLIP_MARGIN = 1e-6
"""Keeps a clipped delta within the bound after its values are rounded to fp32, by up to 6e-8 each."""


class DPFedAvg(GaussianMechanism):
    """Replaces the averaging of the workers' deltas with a clipped and noisy one. Local steps are unchanged."""

    def __init__(self, config: Privacy, task: Task) -> None:
        super().__init__(config, task)
        self._initial_buffers = {name: buffer.clone() for name, buffer in task.model.named_buffers()}
        self._pool = BufferPool()

    @override
    def warm_up(self, batch: Batch) -> None:
        if self.sync.shard.is_sharded:
            self.plan.warm_up(batch)
            return
        torch.autograd.backward(self.plan.compute_loss(batch))
        check_buffers_unchanged(self.plan.model, self._initial_buffers)  # Fail now, and not at the first sync point.

    @override
    def join(self, group: Group) -> None:
        partitions = self.plan.dp_info.dp_size
        samples = len(self.task.train_data)
        if min(self.task.batch_size, samples) < partitions:
            raise TaskError(
                f"Task: with strategy.privacy.unit worker, each of {partitions} ranks needs samples from its worker's "
                f"partition, but batch_size is {self.task.batch_size} and the number of samples is {samples}. "
                f"Both must be at least {partitions}."
            )

    @override
    def select_samples(self, order: SampleOrder, step: int) -> BatchSlice:
        info = self.plan.dp_info
        return select_from_partition(order, step, info.dp_rank, info.dp_size, self.sync.shard.num_replicas)

    @override
    @torch.no_grad()
    def average_deltas(
        self, finished: int, global_params: Mapping[str, Tensor], local_params: Mapping[str, Tensor]
    ) -> list[Tensor]:
        shard = self.sync.shard
        release = self.budget.schedule.count_releases(finished) - 1
        check_buffers_unchanged(shard.model, self._initial_buffers)
        params = list(local_params.values())
        buckets = pack([global_params[name] for name in local_params], self._pool, minus=params)
        deltas = dict(zip(local_params, unpack(buckets, params), strict=True))

        # The division by W is folded into the values and the noise, so that they are rounded only once.
        workers = shard.num_replicas
        scale = compute_clip_factor(math.sqrt(shard.global_sq_norm(deltas)), self.config.max_grad_norm) / workers
        std = self.noise_std / math.sqrt(workers) / workers
        key = self.budget.derive_noise_key(release, shard.replica_index)
        if shard.is_sharded:
            add_shard_noise_(shard, deltas, std, key, scale)
        else:
            add_noise_(list(deltas.values()), std, key, scale)

        # This waits for all ranks, so a round that a failure prevents from being sent is not recorded.
        self._check_hyperparameters_equal()
        self.budget.reserve(release, self.plan.hooks.enter)
        if shard.is_sharded:
            # Most replica groups do not contain rank 0, and must not finish their sums before it has written.
            shard.group.all_reduce_max([0])
        for bucket in buckets:
            all_reduce_async(bucket.flat, shard.peers).wait()
        return list(deltas.values())

    @override
    def _make_schedule(self) -> ReleaseSchedule:
        workers = self.sync.shard.num_replicas
        steps = [step for step in range(1, self.task.total_steps + 1) if self.sync.is_sync_step(step)]
        return ReleaseSchedule(steps=steps, population=workers, sample_rate=1.0, world_size=workers)

    def _check_hyperparameters_equal(self) -> None:
        """Check that the optimizer's parameter groups, which are saved, do not depend on the data. Collective."""
        digest = zlib.crc32(repr(self.sync.state.optimizer.state_dict()["param_groups"]).encode())
        largest, negated_smallest = self.plan.group.all_reduce_max([digest, -digest])
        if largest != -negated_smallest:
            raise TaskError(
                "Task: the optimizer's param_groups differ between ranks, so they depend on the data, and "
                "strategy.privacy.unit worker adds no noise to them. Use an optimizer whose learning rate is set by "
                "the schedule (SGD, Adam, AdamW)."
            )


def compute_clip_factor(norm: float, bound: float) -> float:
    """Return the factor that brings a vector of this norm within the bound.

    Raises:
        NonFiniteError: The norm is NaN or infinite, so no factor can bound it.
    """
    if not math.isfinite(norm):
        raise NonFiniteError(
            "This worker's parameter update since the last sync point is NaN or infinite. "
            "Lower the learning rate, or clip gradients."
        )
    return 1.0 if norm <= bound else (1 - _CLIP_MARGIN) * bound / norm
