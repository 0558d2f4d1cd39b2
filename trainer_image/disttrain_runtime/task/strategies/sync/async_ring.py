"""The `asyncRing` method: replicas average their progress in the background while they continue to train.

Every H steps each replica starts a *round*: an asynchronous all-reduce of d_r, its progress since the previous
round. When a round completes:

    a = Σ_r w_r d_r        c ← c + a        x_r ← x_r + a - d_r

The replica's own progress is thus replaced by the weighted mean, and its progress in the meantime stays. A round
that is `maxStaleness` steps old is waited for. At any time x_r is the sum of the global parameters c, the rounds in
flight and the newest progress. At a sync point all rounds are complete, and every replica equals c bit for bit.

With a compressor C, a round sums C(w_r d_r). A replica subtracts only the part of d_r that it sent, so the rest goes
into the next round. At a sync point the remainder is sent uncompressed.

Li et al. 2018, "Pipe-SGD", and Zhou et al. 2020, "DaSGD: delayed averaging", apply the same idea to gradients and to
local SGD. The ring belongs to the collective library's all-reduce, which runs on gloo's threads or NCCL's stream. A
round needs all replicas, so a permanently slow one still sets the pace. Forwarding messages ourselves would use one
link at a time, or send more bytes and sum them in a different order on each rank.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_contract.strategy import DEFAULT_GLOBAL_SYNC_STEPS, NONE
from disttrain_runtime.distributed.buckets import WeightedSum, copy_all
from disttrain_runtime.task.strategies.compression import make_half_cast
from disttrain_runtime.task.strategies.sync.local_sgd import LocalSynchronizer, SampleCount
from disttrain_runtime.task.strategies.sync.synchronizer import StepInfo, SyncContext

DEFAULT_MAX_STALENESS = 4
"""In steps. An all-reduce that takes as long as four steps then costs no time."""


@dataclass(frozen=True, slots=True)
class Round:
    """An all-reduce in flight.

    Attributes:
        started: The number of finished steps when it was started.
        progress: The part of this replica's progress that it carries, per parameter.
        sums: The compressed and the uncompressed sum, or only the latter.
    """

    started: int
    progress: Sequence[Tensor]
    sums: Sequence[WeightedSum]

    def is_done(self) -> bool:
        """Return whether the results have arrived on this rank."""
        return all(part.is_done() for part in self.sums)


class AsyncRing(LocalSynchronizer):
    """Averages the replicas' progress with a bounded delay."""

    exchanges_between_steps = True

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        options = self.config.synchronization
        compression = self.config.compression
        self.sync_every = options.global_sync_every_steps or DEFAULT_GLOBAL_SYNC_STEPS
        self._max_staleness = DEFAULT_MAX_STALENESS if options.max_staleness is None else options.max_staleness
        self.is_asynchronous = self._max_staleness > 0
        self._keeps_error = compression.method != NONE and compression.error_feedback
        # 16-bit values can be summed on their way around the ring. Other payloads must be gathered and decoded.
        self._cast = make_half_cast(self.config, for_deltas=True)
        self._compressor = None
        self._num_compressed = 0
        if self._cast is None:
            self._compressor, compressed, plain = self.make_payload_compressor()
            self._num_compressed = len(compressed)
            self.params = [self.shard.params[name] for name in (*compressed, *plain)]
        self._global = [torch.empty_like(param) for param in self.params]
        self._in_flight: deque[Round] = deque()
        self._round_samples = SampleCount()
        self._weight_unit = 0.0
        """With `Task.weight`: the total of the first round since the last sync point, by which weights are divided."""
        self._staleness: list[int] = []
        self._num_waits = 0

    @override
    def count_samples(self, local: float, total: float) -> None:
        super().count_samples(local, total)
        self._round_samples.add(local, total)

    @override
    @torch.no_grad()
    def exchange(self, step: StepInfo) -> None:
        if step.finished % self.every == 0:
            self._start_round(step, self._round_samples, compress=True)
        while self._in_flight and self._should_finish(self._in_flight[0], step.finished):
            self._finish_round(step)

    @override
    @torch.no_grad()
    def merge_replicas(self, step: StepInfo) -> None:
        if self._keeps_error:
            self._start_round(step, self.samples, compress=False)
        elif step.finished % self.every:
            self._start_round(step, self._round_samples, compress=True)
        while self._in_flight:
            self._finish_round(step)
        copy_all(self._global, self.params)

    def _should_finish(self, oldest: Round, finished: int) -> bool:
        """Decide for the whole replica, whose ranks hold some parameters in common and must change them together."""
        return finished - oldest.started >= self._max_staleness or not self.shard.any_in_replica(not oldest.is_done())

    def _start_round(self, step: StepInfo, samples: SampleCount, *, compress: bool) -> None:
        """Start to sum the progress that no earlier round carries. Collective."""
        progress = [param - value for param, value in zip(self.params, self._global, strict=True)]
        for earlier in self._in_flight:
            for delta, in_flight in zip(progress, earlier.progress, strict=True):
                delta.sub_(in_flight)
        terms = progress
        weight = samples.weight
        if step.global_loss_terms is None:
            # The total is unknown, so it is summed along with the progress. The unit keeps the weights near 1, because
            # millions of tokens would overflow 16-bit values.
            self._weight_unit = self._weight_unit or self.shard.sum_over_replicas([samples.local])[0] or 1.0
            terms = [*progress, torch.ones(1, dtype=torch.float64, device=self.shard.device)]
            weight = samples.local / self._weight_unit
        group = self.shard.replica_group
        count = self._num_compressed
        if compress and self._compressor is not None:
            sums = [self._compressor.start_weighted_sum(terms[:count], weight)]
            sums.append(WeightedSum(terms[count:], weight, group=group))
        else:
            sums = [WeightedSum(terms, weight, cast=self._cast if compress else None, group=group)]
        if compress and self._keeps_error:
            sent = [_unweight(delta, term, weight) for delta, term in zip(progress, sums[0].sent(), strict=False)]
            progress = sent + progress[len(sent) :]
        self._in_flight.append(Round(step.finished, progress, sums))
        self._round_samples = SampleCount()

    def _finish_round(self, step: StepInfo) -> None:
        """Wait for the oldest round and apply it."""
        oldest = self._in_flight.popleft()
        self._num_waits += not oldest.is_done()
        self._staleness.append(step.finished - oldest.started)
        means = [tensor for part in oldest.sums for tensor in part.wait()]
        if step.global_loss_terms is None:
            total_weight = float(means.pop()) or 1.0
            means = [mean / total_weight for mean in means]
        for param, value, local, mean in zip(self.params, self._global, oldest.progress, means, strict=True):
            value.add_(mean)
            param.add_(mean - local)

    @override
    def commit(self) -> None:
        self._round_samples = SampleCount()
        self._weight_unit = 0.0

    @override
    def reset(self) -> None:
        copy_all(self.params, self._global)

    @override
    def metrics(self) -> Mapping[str, float]:
        """Return the mean and maximum age of the rounds since the last call, and the share that was waited for."""
        rounds, staleness, waits = self.group.sum_floats([len(self._staleness), sum(self._staleness), self._num_waits])
        (maximum,) = self.group.all_reduce_max([max(self._staleness, default=0)])
        self._staleness = []
        self._num_waits = 0
        if not rounds:
            return {}
        return {"staleness": staleness / rounds, "maxStaleness": float(maximum), "waits": waits / rounds}


def _unweight(progress: Tensor, sent: Tensor, weight: float) -> Tensor:
    """Return the part of a replica's progress that a compressed, weighted term carries."""
    if progress.dtype == torch.float64:  # These values are never compressed.
        return progress
    return sent / weight if weight else torch.zeros_like(progress)
