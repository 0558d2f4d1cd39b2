"""The part that DP-SGD and DP-FedAvg have in common: a sequence of Gaussian releases with a budget and a lineage."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from hashlib import blake2b
from typing import Any

import torch
from typing_extensions import override

from disttrain_contract.strategy import Privacy
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.data.attributes import LoaderAttributes
from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies.privacy.budget import PrivacyBudget, ReleaseSchedule, open_budget
from disttrain_runtime.task.strategies.privacy.lineage import Lineage
from disttrain_runtime.task.strategies.privacy.mechanism import PrivacyMechanism, StepLimit

LINEAGE_KEY = "lineage"


class GaussianMechanism(PrivacyMechanism):
    """Opens the budget, reports epsilon, and keeps the lineage in the training state.

    Attributes:
        budget: The budget of this group. It exists once `begin` has been called.
        noise_std: Standard deviation σC of the noise that hides one clipped contribution in a sum.
    """

    budget: PrivacyBudget

    def __init__(self, config: Privacy, task: Task) -> None:
        self.config = config
        self.task = task
        self.noise_std = config.noise_multiplier * config.max_grad_norm
        self._lineage: Lineage = ()

    @abstractmethod
    def _make_schedule(self) -> ReleaseSchedule:
        """Return the releases that the complete task makes in the current group."""

    @override
    def begin(self, config: WorkerConfig, step: int, *, has_extra_state: bool) -> StepLimit | None:
        shard = self.sync.shard
        self.budget, self._lineage = open_budget(
            self.config,
            self._make_schedule(),
            config,
            self.plan.group,
            step=step,
            lineage=self._lineage,
            layout=shard.layout if shard.is_sharded else None,
            processors=describe_processors(self.task, self.plan.group, has_extra_state=has_extra_state),
        )
        last_step = self.budget.find_last_step(step, self.sync.is_sync_step)
        if last_step is None:
            return None
        return StepLimit(last_step, self.budget.describe_termination(last_step, self.task.total_steps))

    @override
    def finish(self) -> None:
        self.budget.close(self.plan.hooks.enter)

    @override
    def metrics(self, finished: int) -> Mapping[str, float]:
        return self.budget.compute_metrics(finished)

    @override
    def state_dict(self) -> Mapping[str, Any]:
        return {LINEAGE_KEY: self._lineage}

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._lineage = state.get(LINEAGE_KEY, ())


def describe_processors(task: Task, group: Group, *, has_extra_state: bool = False) -> str | None:
    """Return a name for how the ranks round, or None if a step that they repeat may give another result. Collective.

    On an accelerator, a repeated step may differ in its last bits, and later steps amplify the difference. On a CPU,
    the kernels depend on the version of torch, the instruction set and the number of threads.

    All ranks load the extra state of the first replica, so they cannot tell whether their own was different.
    """
    has_extra_state |= any(type(m).get_extra_state is not torch.nn.Module.get_extra_state for m in task.model.modules())
    attributes = LoaderAttributes()
    attributes.find([task.train_data, task.collate])
    is_deterministic = group.device.type == "cpu" and torch.are_deterministic_algorithms_enabled()
    is_deterministic &= group.world_size == 1 or not has_extra_state
    own = f"{torch.__version__} {torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()}"
    own += f" {group.local_world_size}"  # With local steps, this decides which samples share their noise.
    rows = group.all_gather_bytes(own.encode() if is_deterministic and not attributes.has_generators else b"")
    return blake2b(b"/".join(rows), digest_size=12).hexdigest() if all(rows) else None
