"""The communication that takes the place of the all-reduce of one DDP wrapper.

DDP changes its buckets after the first step of each process. No result and no state may depend on them, or the first
step after a recovery would differ from the same step of an undisturbed run.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pkgutil import resolve_name
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.optim import Optimizer
from typing_extensions import override

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.buckets import average_, copy_all, count_all_reduce_bytes, count_bucket_bytes
from disttrain_runtime.distributed.group import all_reduce_async, all_reduce_sum
from disttrain_runtime.recovery.script_strategy import StrategyTarget
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.non_finite import sum_chunk
from disttrain_runtime.task.strategies.compression import make_compressor
from disttrain_runtime.task.strategies.parallel.shard import ModelShard
from disttrain_runtime.task.strategies.sync.diloco import DiLoCo
from disttrain_runtime.task.strategies.sync.model_averaging import ModelAveraging
from disttrain_runtime.task.strategies.sync.synchronizer import StepInfo, SyncContext
from disttrain_runtime.torch_compat.autograd import call_after_backward
from disttrain_runtime.torch_compat.c10d import GradBucket


@dataclass(slots=True)
class Traffic:
    """The bytes of gradients and parameters that one replica has sent, and that DDP alone would have sent."""

    steps: int = 0
    sent_bytes: int = 0
    plain_bytes: int = 0


class Exchange(ABC):
    """The method of one wrapper. The constructor does not communicate.

    Attributes:
        shard: The wrapped module. Its `trainable` has the parameters that DDP reduces.
    """

    def __init__(self, shard: ModelShard, traffic: Traffic) -> None:
        self.shard = shard
        self._traffic = traffic
        self._buckets: list[GradBucket] = []
        self._futures: list[Future[Tensor]] = []

    def reduce_bucket(self, bucket: GradBucket) -> Future[Tensor]:
        """Return a future for the gradients that the optimizer gets. Collective. DDP passes its buckets in order."""
        if bucket.index() == 0:
            self._buckets, self._futures = [], []
            self._begin_pass()
        self._buckets.append(bucket)
        # A ring of all ranks leaves each worker once, so this is also what a worker would send.
        self._traffic.plain_bytes += count_all_reduce_bytes(bucket.buffer().nbytes, self.shard.group.world_size)
        return self._start_bucket(bucket)

    def _begin_pass(self) -> None:  # noqa: B027 - Optional.
        pass

    def _start_bucket(self, bucket: GradBucket) -> Future[Tensor]:
        """Hold the buckets back until the last one, and then pass all to `_reduce_buckets`."""
        flat = bucket.buffer()
        self._futures.append(Future(devices=[flat.device] if flat.is_cuda else []))
        if bucket.is_last():
            self._reduce_buckets()
            for future, each in zip(self._futures, self._buckets, strict=True):
                future.set_result(each.buffer())
        return self._futures[-1]

    @abstractmethod
    def _reduce_buckets(self) -> None:
        """Change the buckets of a backward pass in place."""

    def _sum_gradients(self) -> Tensor:
        """Return a tensor of shape (1,) that is not finite if any value in the buckets is not."""
        sums = [sum_chunk(bucket.buffer()).float() for bucket in self._buckets]
        return torch.stack(sums).sum(0, keepdim=True)

    def end_step(self, finished: int) -> bool:
        """End a step, given the number of completed steps, and return whether the replicas agree. Collective."""
        return True

    def average_replicas(self) -> None:  # noqa: B027 - Optional.
        """See `ScriptStrategy.average_replicas`."""

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state between two steps. The tensors are not copies."""

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of `state_dict`. The tensors may be kept."""


class GradientExchange(Exchange):
    """Averages compressed gradients in each backward pass that DDP would reduce.

    Args:
        read_loss_scale: Returns the factor by which the gradients of the current pass are scaled.
        warmup_steps: The first steps of the training call, whose gradients are not compressed.
    """

    def __init__(
        self,
        config: StrategyConfig,
        shard: ModelShard,
        traffic: Traffic,
        read_loss_scale: Callable[[], float],
        warmup_steps: int,
    ) -> None:
        super().__init__(shard, traffic)
        compressor = make_compressor(config.compression, shard.params, shard.replica_group)
        assert compressor is not None
        self._compressor = compressor
        self._sent_bytes = compressor.count_sent_bytes()
        self._read_loss_scale = read_loss_scale
        self._warmup_steps = warmup_steps
        self._unread_sum: HostCopy | None = None
        """The sum of the last reduced gradients. It is read late, so that the step does not wait for the device."""

    @override
    def _begin_pass(self) -> None:
        self._commit_if_finite()
        self._compressor.loss_scale = self._read_loss_scale()

    @override
    def _start_bucket(self, bucket: GradBucket) -> Future[Tensor]:
        if self._is_warming_up:
            self._traffic.sent_bytes += count_all_reduce_bytes(bucket.buffer().nbytes, self.shard.num_replicas)
            return super()._start_bucket(bucket)
        if bucket.is_last():
            call_after_backward(self._end_pass)
        return super()._start_bucket(bucket) if self._compressor.single_bucket else self._compressor.ddp_hook(bucket)

    @override
    def _reduce_buckets(self) -> None:
        pairs = (zip(bucket.parameters(), bucket.gradients(), strict=True) for bucket in self._buckets)
        gradients = {id(param): gradient for bucket in pairs for param, gradient in bucket}
        named = {name: gradients[id(param)] for name, param in self.shard.trainable.items()}
        if self._is_warming_up:
            average_(list(named.values()), 1 / self.shard.num_replicas, group=self.shard.replica_group)
        else:
            self._compressor.average_(named)

    @property
    def _is_warming_up(self) -> bool:
        return self._traffic.steps < self._warmup_steps

    def _end_pass(self) -> None:
        self._compressor.skip([name for name, param in self.shard.trainable.items() if param.grad is None])
        self._unread_sum = HostCopy([self._sum_gradients()])
        self._traffic.sent_bytes += self._sent_bytes

    def _commit_if_finite(self) -> None:
        """Keep an overflow out of the residuals, where it would spoil all later steps. All ranks have the same sum."""
        total, self._unread_sum = self._unread_sum, None
        if total is not None and total.read()[0].isfinite():
            self._compressor.commit()
        elif total is not None:
            self._compressor.discard()

    @override
    def state_dict(self) -> dict[str, Any]:
        self._commit_if_finite()
        return self._compressor.state_dict() | self._compressor.rank_local_state_dict()

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._unread_sum = None
        self._compressor.discard()
        self._compressor.load_state_dict(state)
        self._compressor.load_rank_local_state_dict([state], 0, 1)


class ParameterExchange(Exchange):
    """Averages the gradients inside each worker, and the parameters between the workers after some steps.

    All ranks weigh the same, as under DDP.
    """

    def __init__(
        self,
        config: StrategyConfig,
        shard: ModelShard,
        traffic: Traffic,
        target: StrategyTarget,
    ) -> None:
        super().__init__(shard, traffic)
        context = SyncContext(config, shard, lambda: _select_moments(target.list_optimizers(), shard.trainable))
        self.sync: ModelAveraging | DiLoCo = resolve_name(config.synchronizer_class)(context)
        self.sync.join(shard.group)
        self._note_collective = target.note_collective
        self._works: list[dist.Work] = []

    @override
    def _begin_pass(self) -> None:
        self._note_collective()
        self._works = []

    @override
    def _start_bucket(self, bucket: GradBucket) -> Future[Tensor]:
        if (worker := self.shard.worker_groups) is not None:
            self._works.append(all_reduce_async(bucket.buffer().div_(worker.inside.size()), worker.inside))
        return super()._start_bucket(bucket)

    @override
    def _reduce_buckets(self) -> None:
        for work in self._works:
            work.wait()
        # Under DDP, an overflow on one rank makes all skip the update. Their steps and schedules rely on that.
        zero_or_nan = self._sum_gradients().mul_(0)
        all_reduce_sum(zero_or_nan, self.shard.replica_group)
        if not zero_or_nan.is_cpu or zero_or_nan.isnan():
            for bucket in self._buckets:
                bucket.buffer().add_(zero_or_nan)

    @override
    @torch.no_grad()
    def end_step(self, finished: int) -> bool:
        step = StepInfo(finished, loss_terms=1, global_loss_terms=self.shard.num_replicas)
        self.sync.after_update(step)
        if is_due := self.sync.is_sync_step(finished):
            self.sync.synchronize(step)
            self.sync.commit()
            self._traffic.sent_bytes += self.sync.count_sent_bytes()
        return is_due

    @override
    def average_replicas(self) -> None:
        # This keeps the mean of the replicas, and with it the next outer gradient of DiLoCo.
        workers = self.shard.num_replicas
        self.sync.average_buffers(1 / workers)
        average_(self.sync.params, 1 / workers, self.sync.pool, self.shard.peers)
        self._traffic.sent_bytes += count_all_reduce_bytes(count_bucket_bytes(self.sync.params), workers)

    def _list_tensors(self) -> dict[str, Mapping[str, Tensor]]:
        return {"global": self.sync.global_params or {}, **self.sync.per_param_state()}

    @override
    def state_dict(self) -> dict[str, Any]:
        tensors = {key: dict(named) for key, named in self._list_tensors().items()}
        return {**tensors, **self.sync.state_dict(), **self.sync.rank_local_state_dict()}

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for key, named in self._list_tensors().items():
            copy_all([state[key][name] for name in named], list(named.values()))
        self.sync.load_state_dict(state)
        self.sync.load_rank_local_state_dict([state], 0, 1)


def _select_moments(optimizers: Iterable[Optimizer], params: Mapping[str, Tensor]) -> dict[str, dict[str, Tensor]]:
    """Return the state that has the shape of its parameter. Quantized or factored state has no meaningful average."""
    return {
        f"{index}.{name}": {
            key: value
            for key, value in sorted(optimizer.state[param].items())
            if type(value) is Tensor and value.is_floating_point() and value.shape == param.shape and key != "step"
        }
        for index, optimizer in enumerate(optimizers)
        for name, param in params.items()
        if isinstance(optimizer.state.get(param), dict)
    }
