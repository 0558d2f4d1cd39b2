"""`LocalSynchronizer`: the base class of the methods in which replicas train independently and exchange parameters.

Between sync points, each replica takes ordinary optimizer steps on its slice of each global batch. A replica without
samples steps with a zero gradient. When replicas are averaged, each is weighted by the samples that it trained on, so
uneven slices count correctly.

By default every replica has its own optimizer state. One that a resize adds starts with a copy of another replica's
state.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.distributed.buckets import BufferPool, average_, copy_all
from disttrain_runtime.task.strategies.compression import Compressor, make_compressor
from disttrain_runtime.task.strategies.parallel.shard import ModelShard
from disttrain_runtime.task.strategies.sync.synchronizer import LossScope, StepInfo, SyncContext, Synchronizer

LOCAL_PARAMS = "replica"
_UNSYNCED_SAMPLES = "unsynced"


@dataclass(slots=True)
class SampleCount:
    """How much this replica and all replicas together trained on in some span of steps."""

    local: float = 0
    total: float = 0

    def add(self, local: float, total: float) -> None:
        """Count one step."""
        self.local += local
        self.total += total

    @property
    def weight(self) -> float:
        """This replica's share. The shares of all replicas add up to 1."""
        return self.local / self.total if self.total else 0.0


class LocalSynchronizer(Synchronizer):
    """A method that exchanges parameters. Subclasses implement `merge_replicas`, and optionally `exchange`.

    Attributes:
        default_every: The value of `every` if the job does not set `everySteps`.
        every: The number of steps between exchanges.
        sync_every: The number of steps between sync points. It equals `every` unless a subclass changes it.
        params: The values of `shard.params`. `exchange` and `merge_replicas` may write to them in place.
        samples: The samples that were trained on since the last `merge_replicas`.
        pool: Reusable memory for messages.
    """

    loss_scope = LossScope.REPLICA
    has_local_steps = True
    shares_optimizer_state = False
    default_every: ClassVar[int] = 1

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        self.every = self.sync_every = self.config.synchronization.every_steps or self.default_every
        self.params = list(self.shard.params.values())
        self.samples = SampleCount()
        self.pool = BufferPool()

    def exchange(self, step: StepInfo) -> None:
        """Exchange data with other replicas.

        Called after every optimizer step, including the steps before a sync point.
        """

    def merge_replicas(self, step: StepInfo) -> None:
        """Make `params`, or else `global_params`, bitwise identical on all replicas. Collective."""
        raise NotImplementedError

    def count_samples(self, local: float, total: float) -> None:
        """Record the trained samples. With `Task.weight`, the total is added only just before `merge_replicas`."""
        self.samples.add(local, total)

    @override
    def is_sync_step(self, finished: int) -> bool:
        return finished % self.sync_every == 0 or finished == self.total_steps

    @override
    def after_update(self, step: StepInfo) -> None:
        self.count_samples(step.loss_terms, step.global_loss_terms or 0)
        self.hooks.enter(Phase.EXCHANGING if self.is_sync_step(step.finished) else Phase.SYNCHRONIZING)
        self.exchange(step)

    @override
    def synchronize(self, step: StepInfo) -> None:
        if step.global_loss_terms is None:
            (total,) = self.shard.sum_over_replicas([self.samples.local])
            # If no replica had anything to train on, all get the same weight.
            self.count_samples(*((0, total) if total else (1, self.shard.num_replicas)))
        if self.config.privacy is None:  # With privacy, buffers are constant and must not be sent without noise.
            self.average_buffers(self.samples.weight)
        self.merge_replicas(step)
        self.samples = SampleCount()

    def average_buffers(self, weight: float) -> None:
        """Average the floating-point buffers, given this replica's share. The others are the first's. Collective."""
        buffers = self.shard.buffers
        floating = [buffer for buffer in buffers if buffer.is_floating_point()]
        if floating and (worker := self.shard.worker_groups) is not None:  # Each rank has its own batch statistics.
            average_(floating, 1 / worker.inside.size(), group=worker.inside)
        if floating:
            average_(floating, weight, group=self.shard.peers)
        self.shard.broadcast_from_first_replica(buffer for buffer in buffers if not buffer.is_floating_point())

    def make_payload_compressor(self) -> tuple[Compressor | None, list[str], list[str]]:
        """Build a compressor for a method that leaves the compression error in the replica's parameters.

        Returns:
            The compressor, or None without compression; the names of the parameters that it covers; and the names of
            the parameters that must be sent as they are.
        """
        exclusive = self.shard.exclusive_params
        group = self.shard.replica_group
        compressor = make_compressor(self.config.compression, exclusive, group, error_feedback=False)
        compressed = {} if compressor is None else exclusive
        return compressor, list(compressed), [name for name in self.shard.params if name not in compressed]


def save_local_progress(shard: ModelShard, unsynced: Sequence[SampleCount]) -> dict[str, Any]:
    """Return the rank-local state of a replica that differs from the global parameters at a sync point.

    Args:
        shard: This rank's shard.
        unsynced: For each fragment of the model, the samples whose effect is not in the global parameters yet.
    """
    return {LOCAL_PARAMS: dict(shard.params), _UNSYNCED_SAMPLES: [[count.local, count.total] for count in unsynced]}


def load_local_progress(
    shard: ModelShard, global_params: Mapping[str, Tensor], state: Mapping[str, Any], num_fragments: int
) -> list[SampleCount]:
    """Restore a result of `save_local_progress`, or start from the global parameters if `state` does not fit.

    Returns:
        The unsynced samples of each fragment.
    """
    fits = LOCAL_PARAMS in state and len(state[_UNSYNCED_SAMPLES]) == num_fragments
    source = state[LOCAL_PARAMS] if fits else global_params
    copy_all([source[name] for name in shard.params], list(shard.params.values()))
    return [SampleCount(*counts) for counts in (state[_UNSYNCED_SAMPLES] if fits else [()] * num_fragments)]
