"""Builds a task and a strategy for four ranks from named parts, and trains the task's reference in a plain loop."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset, default_collate

from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.task import Task, get_model_loss
from disttrain_runtime.task.sampler import SampleOrder, split_range
from support.splits import parts

WORLD_SIZE, PER_WORKER, STEPS = 4, 2, 3
_BATCH_SIZE = 16
_TENSOR_PLANS = (
    {"*.fc1": "colwise", "*.fc2": "rowwise"},
    {"*.q_proj": "colwise", "*.k_proj": "colwise", "*.v_proj": "colwise", "*.o_proj": "rowwise"},
)


@dataclass(frozen=True)
class Case:
    """A generated task and its strategy.

    Attributes:
        form: "chain", "forward", "own loss" or "reused norm".
        plan_source: Who names the tensor-parallel layers: the "task", the "model", or "nobody".
        microbatches: The number that the job sets for a pipeline, if any.
    """

    seed: int
    layers: tuple[str, ...]
    loss: str
    optimizer: str
    form: str = "chain"
    plans: tuple[str, ...] = ()
    plan_source: str = "nobody"
    schedule: str = "1f1b"
    microbatches: int | None = None

    def make_config(self) -> StrategyConfig:
        """Return the job's strategy."""
        plans = set(self.plans)
        parallelism = Parallelism(
            tensor=2 if plans & {"tensor", "sequence"} else 1,
            sequence="sequence" in plans,
            shard=next(iter(plans & {"full", "hybrid"}), "none"),
        )
        if "pipeline" in plans:
            parallelism = replace(parallelism, stages=2, schedule=self.schedule, microbatches=self.microbatches)
        return StrategyConfig(
            parallelism=parallelism,
            synchronization=Synchronization(method="parameterServer" if "server" in plans else "allReduce"),
            accumulate=2 if "accumulate" in plans else 1,
        )

    def build_task(self) -> Task:
        """Return the task, with the same weights and data each time."""
        torch.manual_seed(self.seed)
        blocks = [(parts.LAYERS | parts.COUPLING_LAYERS)[name]() for name in self.layers]
        loss = (parts.LOSSES | parts.COUPLING_LOSSES)[self.loss]
        model: nn.Module = nn.Sequential(nn.Linear(parts.WIDTH, parts.WIDTH), *blocks, parts.Head())
        if self.form != "chain":
            own_loss = loss if self.form == "own loss" else None
            model = parts.OwnForward(blocks, own_loss, reuses_norm=self.form == "reused norm")
        plan = _TENSOR_PLANS[0] | (_TENSOR_PLANS[1] if "attention" in self.layers else {})
        if self.plan_source == "model":
            vars(model)["_tp_plan"] = plan  # This is where transformers keeps it.
        samples = STEPS * _BATCH_SIZE
        inputs, labels = torch.randn(samples, parts.LENGTH, parts.WIDTH), torch.randint(parts.CLASSES, (samples,))
        return Task(
            model=model,
            train_data=TensorDataset(inputs, labels),
            loss=get_model_loss if self.form == "own loss" else loss,
            optimizer=(parts.OPTIMIZERS | parts.COUPLING_OPTIMIZERS)[self.optimizer],
            batch_size=_BATCH_SIZE,
            steps=STEPS,
            tensor_plan=plan if self.plan_source == "task" else {},
        )

    def train_reference(self, *, is_split: bool, noise: float = 0.0) -> dict[str, Tensor]:
        """Return how far a plain loop in one process moves each parameter.

        Args:
            is_split: Whether each data-parallel rank has its own loss, as under DDP, and so has each microbatch that
                the job asks for.
            noise: The relative size of random errors in the gradients, which shows how much rounding matters.
        """
        task, config = self.build_task(), self.make_config()
        ranks = microbatches = 1
        if is_split:
            ranks = WORLD_SIZE // (config.parallelism.tensor * config.parallelism.stages)
            microbatches = config.parallelism.microbatches or config.accumulate
        start = {name: param.detach().clone() for name, param in task.model.named_parameters()}
        created: Any = task.optimizer(list(task.model.parameters()))
        order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=task.batch_size)
        for step in range(STEPS):
            task.model.zero_grad()
            for rank in range(ranks):
                indices = order.batch_slice(step, rank, ranks).indices
                for number in range(microbatches):
                    rows = indices[slice(*split_range(len(indices), number, microbatches))]
                    inputs, labels = default_collate([task.train_data[row] for row in rows])
                    outputs = task.model(inputs, labels) if self.form == "own loss" else task.model(inputs)
                    torch.autograd.backward(task.loss(outputs, labels) * len(rows) / task.batch_size)
            for gradient in (param.grad for param in task.model.parameters() if param.grad is not None):
                gradient += noise * gradient.abs().max() * torch.randn_like(gradient)
            for optimizer in created if isinstance(created, list) else [created]:
                optimizer.step()
        return {name: param.detach() - start[name] for name, param in task.model.named_parameters()}
