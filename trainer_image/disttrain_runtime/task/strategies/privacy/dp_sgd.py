"""DP-SGD, which protects single samples (Abadi et al. 2016, "Deep Learning with Differential Privacy").

In each step, every sample is selected independently with probability q = B / N, for the task's batch size B and N
samples. Each sample's gradient g_i is clipped to the norm C, and the sum gets Gaussian noise with multiplier σ:

    g = ( Σ_i g_i · min(1, C / ‖g_i‖) + N(0, (σC)² I) ) / B

The divisor is the expected batch size, because the actual one is secret. Every step is one release. Clipping
needs each sample's norm over the whole model, so the model cannot be sharded.

The synchronizer's `NoisePlacement` decides who adds the noise:

- All-reduce and parameter servers form one sum, which gets the noise once, whatever the number of ranks.
- With model averaging, each of R workers owns a fixed subset of the samples, adds the full noise once and divides
  by B / R. A sample then affects only one worker's noisy gradients, and averaging is post-processing, so epsilon is
  the same. (Neighboring data sets differ in one sample whose index stays unused in one of them.) The cost is √R times
  more noise in the mean.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import Privacy
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.errors import TaskError, classify_failure
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.sampler import BatchSlice, SampleOrder
from disttrain_runtime.task.strategies.parallel.plan import ParallelPlan
from disttrain_runtime.task.strategies.privacy.budget import ReleaseSchedule
from disttrain_runtime.task.strategies.privacy.gaussian import GaussianMechanism
from disttrain_runtime.task.strategies.privacy.keys import derive_rng_seed
from disttrain_runtime.task.strategies.privacy.mechanism import StepLimit
from disttrain_runtime.task.strategies.privacy.noise import add_noise
from disttrain_runtime.task.strategies.privacy.padding import list_padding_rows
from disttrain_runtime.task.strategies.privacy.per_sample_clipping import PerSampleClipper, remove_hooks
from disttrain_runtime.task.strategies.privacy.sampling import sample_poisson, slice_by_index, slice_evenly
from disttrain_runtime.task.strategies.privacy.sequential_clipping import SequentialClipper
from disttrain_runtime.task.strategies.privacy.validation import check_buffers_unchanged, check_samples_independent
from disttrain_runtime.task.strategies.sync.synchronizer import LossScope, NoisePlacement, Synchronizer

logger = logging.getLogger(__name__)


class DPSGD(GaussianMechanism):
    """Replaces the backward pass with one that clips each sample's gradient, and adds noise.

    Args:
        config: The job's privacy settings.
        task: The task to train.

    Attributes:
        clipper: Computes the clipped gradients.

    Raises:
        TaskError: The batch size or the model is unsuitable.
    """

    clipper: PerSampleClipper | SequentialClipper

    def __init__(self, config: Privacy, task: Task) -> None:
        if task.batch_size > len(task.train_data):
            raise TaskError(
                f"Task: batch_size ({task.batch_size}) exceeds the number of samples ({len(task.train_data)}), but "
                "strategy.privacy selects each sample with probability batch_size / samples. "
                "Choose a smaller batch_size."
            )
        check_samples_independent(task.model)
        super().__init__(config, task)
        self._is_trained_row: dict[tuple[int, int], bool] = {}
        """For the result of `list_padding_rows`, whether the row has a gradient, as with a tied output layer."""

    @override
    def attach(self, plan: ParallelPlan, sync: Synchronizer) -> None:
        assert sync.noise_placement is not None, "make_strategy rejects methods that do not support DP-SGD"
        super().attach(plan, sync)
        with self._fall_back():
            self.clipper = PerSampleClipper(plan, sync.state.optimizer, self.config.max_grad_norm)

    @override
    def warm_up(self, batch: Batch) -> None:
        if isinstance(self.clipper, PerSampleClipper):
            with self._fall_back(), self.plan.preserve_buffers():
                self.clipper.warm_up(batch)
        if isinstance(self.clipper, SequentialClipper):
            self.clipper.warm_up(batch)
        if rows := list_padding_rows(self.plan.model, self.clipper.params):
            with self.plan.preserve_buffers():
                _, sums = self.clipper.sum_clipped_gradients(batch)
            self._is_trained_row = {(position, row): bool(sums[position][row].any()) for position, row in rows}

    @override
    def begin(self, config: WorkerConfig, step: int, *, has_extra_state: bool) -> StepLimit | None:
        if self._is_trained_row:
            # If only the rank that adds the noise cleared a row, the other ranks would release their gradients.
            by_rank = self.plan.group.all_gather_bytes(bytes(self._is_trained_row.values()))
            self._is_trained_row = dict(zip(self._is_trained_row, map(any, zip(*by_rank, strict=True)), strict=True))
        return super().begin(config, step, has_extra_state=has_extra_state)

    @contextmanager
    def _fall_back(self) -> Iterator[None]:
        """Clip the samples one by one if the block fails. An error of the task itself then comes again.

        Each start must make the same choice, or a repeated step would give other bits with the same noise. So this
        applies only before the first step, and not to a lack of memory.
        """
        buffers = self.plan.copy_buffers()
        try:
            yield
        except Exception as error:
            if classify_failure(error).failure_class not in (FailureClass.CODE, FailureClass.ENTRYPOINT):
                raise
            # A buffer that only the first batch sets would look constant to the next clipper.
            check_buffers_unchanged(self.plan.model, buffers)
            logger.warning("DP-SGD makes one pass per sample, which is slower, because Opacus has failed: %s", error)
            remove_hooks(self.plan.model)
            self.clipper = SequentialClipper(self.plan, self.sync.state.optimizer, self.config.max_grad_norm)

    @override
    def rng_seed(self, seed: int) -> int:
        """Return a secret seed.

        Removing one sample shifts the dropout masks of the samples after it. With a public seed, an observer would
        know those masks, and the sum would change by more than the noise hides.
        """
        return derive_rng_seed(self.budget.secret, self.budget.span)

    @override
    def select_samples(self, order: SampleOrder, step: int) -> BatchSlice:
        batch = sample_poisson(self.budget.secret, self.budget.span, step, order.samples)
        info, shard = self.plan.dp_info, self.sync.shard
        if self.sync.noise_placement is not NoisePlacement.PER_REPLICA:
            return slice_evenly(batch, order, step, info.dp_rank, info.dp_size)
        # Worker r of R owns the samples i with i mod R = r, however many ranks it has.
        remainder = info.dp_rank % shard.replica_size * shard.num_replicas + shard.replica_index
        return replace(slice_by_index(batch, order, step, remainder, info.dp_size), rank=info.dp_rank)

    @override
    def before_step(self, step: int) -> None:
        # No other rank can reach a sync point without rank 0, which takes part only after this write.
        self.budget.reserve(step, self.plan.hooks.enter)

    @override
    def forward_backward(self, batch: Batch) -> Tensor:
        loss, sums = self.clipper.sum_clipped_gradients(batch)
        self._set_gradients(sums, batch.share.step)
        return loss

    @override
    def _make_schedule(self) -> ReleaseSchedule:
        samples = len(self.task.train_data)
        return ReleaseSchedule(
            steps=range(1, self.task.total_steps + 1),
            population=samples,
            sample_rate=self.task.batch_size / samples,
            world_size=self.plan.group.world_size,
        )

    @property
    def _num_averaged_replicas(self) -> int:
        """The number of replicas whose results the synchronizer averages; 1 if it sums them."""
        return 1 if self.sync.loss_scope is LossScope.GLOBAL_SUM else self.sync.shard.num_replicas

    def _derive_local_key(self, step: int) -> bytes | None:
        """Return the key of the noise that this rank adds before it communicates, or None if it adds none."""
        replica = self.sync.shard.replica_index
        if not self.sync.shard.is_first_holder:  # The ranks of a worker sum their gradients before any update.
            return None
        if self.sync.noise_placement is NoisePlacement.PER_REPLICA:
            return self.budget.derive_noise_key(step, replica)
        return self.budget.derive_noise_key(step) if replica == 0 else None

    def _set_gradients(self, sums: Sequence[Tensor], step: int) -> None:
        """Add noise to this rank's sums of clipped gradients, scale them, and store them in `grad`.

        Noise for the sum over all replicas is added by the first one. The result is the same as after the reduction,
        and only one rank has to draw it.
        """
        if (key := self._derive_local_key(step)) is not None:
            sums = add_noise(sums, self.noise_std, key)
        for (position, row), is_trained in self._is_trained_row.items():
            if not is_trained:
                sums[position][row] = 0
        params = self.clipper.params
        if self.sync.ctx.gradients_are_reduced:
            # This takes the place of DDP. Clipping needs the norm over all layers, so nothing could be sent earlier.
            self.plan.hooks.enter(Phase.SYNCHRONIZING)
            flat = torch.cat([total.reshape(-1) for total in sums])
            dist.all_reduce(flat)
            flat /= self.task.batch_size
            gradients = list(torch.split(flat, [param.numel() for param in params]))
        else:
            gradients = [total * (self._num_averaged_replicas / self.task.batch_size) for total in sums]
        for param, gradient in zip(params, gradients, strict=True):
            param.grad = gradient.view_as(param)
