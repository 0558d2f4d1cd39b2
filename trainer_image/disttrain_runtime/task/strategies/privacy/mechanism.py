"""`PrivacyMechanism`: the interface through which `Strategy` trains with differential privacy.

There are two mechanisms. DP-SGD protects single samples and replaces the backward pass. DP-FedAvg protects all the
data of a worker and replaces the averaging of parameter deltas at sync points.
"""

from __future__ import annotations

from abc import ABCMeta, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from disttrain_contract.messages import EarlyTermination
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.sampler import BatchSlice, SampleOrder
from disttrain_runtime.task.strategies.parallel.plan import ParallelPlan
from disttrain_runtime.task.strategies.sync.synchronizer import Synchronizer


@dataclass(frozen=True, slots=True)
class StepLimit:
    """A step at which training must end before the task's last step, and the reason."""

    step: int
    ending: EarlyTermination


class PrivacyMechanism(metaclass=ABCMeta):
    """Clips contributions, adds noise and accounts for the privacy budget. There is one instance per process."""

    plan: ParallelPlan
    sync: Synchronizer

    def attach(self, plan: ParallelPlan, sync: Synchronizer) -> None:
        """Work on `sync.shard` from now on. Called for every new shard, placeholders included; must not communicate."""
        self.plan = plan
        self.sync = sync

    def join(self, group: Group) -> None:  # noqa: B027 - Optional.
        """Check that training is possible in this group. Called after `plan.join`."""

    def warm_up(self, batch: Batch) -> None:
        """Take the place of `plan.warm_up`."""
        self.plan.warm_up(batch)

    @abstractmethod
    def begin(self, config: WorkerConfig, step: int, *, has_extra_state: bool) -> StepLimit | None:
        """Open the privacy ledger once the state of this step is loaded. Collective.

        Returns:
            The step at which the budget is exhausted, if that is before the last step.
        """

    @abstractmethod
    def finish(self) -> None:
        """Make the noise of the training irrecoverable. Called once its result is stored."""

    def rng_seed(self, seed: int) -> int:
        """Return the seed for dropout and data augmentation, given the job's seed."""
        return seed

    @abstractmethod
    def select_samples(self, order: SampleOrder, step: int) -> BatchSlice:
        """Return the samples that this rank trains on in a step."""

    def before_step(self, step: int) -> None:  # noqa: B027 - Optional.
        """Act before anything else happens in the step with this zero-based index."""

    def forward_backward(self, batch: Batch) -> Tensor:
        """Compute clipped gradients in place of `plan.forward_backward`, and return the mean loss. DP-SGD only.

        If the synchronizer's `overlaps_with_backward` is set, this also sums them over the replicas.
        """
        raise NotImplementedError

    def average_deltas(
        self, finished: int, global_params: Mapping[str, Tensor], local_params: Mapping[str, Tensor]
    ) -> list[Tensor]:
        """Return the private mean of `global - local` over the replicas, in order. Collective. DP-FedAvg only."""
        raise NotImplementedError

    @abstractmethod
    def metrics(self, finished: int) -> Mapping[str, float]:
        """Return the budget spent after this many steps. These metrics replace the synchronizer's."""

    @abstractmethod
    def state_dict(self) -> Mapping[str, Any]:
        """Return the entries that every saved or transferred model state must carry."""

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the entries of `state_dict` from a larger state, in which they may be missing."""
