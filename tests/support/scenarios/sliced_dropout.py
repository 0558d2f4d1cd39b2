"""A scenario that records the random numbers of each tensor-parallel rank in the regions of a block."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils.data import TensorDataset

from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import training_batches
from disttrain_runtime.task.rng import RngStream, reseed
from support.scenarios.strategies import JoinGroup, RankTrainer

CONFIGS = {
    "tensor": StrategyConfig(parallelism=Parallelism(tensor=2)),
    "checkpointing": StrategyConfig(parallelism=Parallelism(tensor=2), activation_checkpointing=True),
    "sequence": StrategyConfig(parallelism=Parallelism(tensor=2, sequence=True)),
    "pipeline": StrategyConfig(parallelism=Parallelism(tensor=2, stages=2)),
    "chain": StrategyConfig(parallelism=Parallelism(tensor=2, stages=2)),
}
_draws: dict[str, list[Any]] = defaultdict(list)


class Block(nn.Module):
    """With `drops_late`, it applies dropout to its replicated input while it already has a slice."""

    def __init__(self, *, drops_late: bool) -> None:
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(8), nn.Linear(8, 16), nn.Linear(16, 8)
        self.dropout = nn.Dropout(0.5)
        self.drops_late = drops_late

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.up(self.norm(x))
        if self.drops_late:
            x = self.dropout(x)
        output = self._drop("residual", self.down(self._drop("features", hidden)))
        depth = torch.rand(len(x), 1, 1)
        _draws["samples"].append(depth.flatten().tolist())
        return x + depth * output

    def _drop(self, region: str, values: Tensor) -> Tensor:
        mask = self.dropout(torch.ones_like(values))
        _draws[region].append(mask.flatten().tolist())
        return mask * values


class Drop(Block):
    """A layer of a chain that has only the dropout of one region."""

    def __init__(self, region: str) -> None:
        nn.Module.__init__(self)
        self.dropout, self.region = nn.Dropout(0.5), region

    def forward(self, x: Tensor) -> Tensor:
        return self._drop(self.region, x)


def record_draws(join_group: JoinGroup, names: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Train two steps for "late", "lora" or a key of `CONFIGS`, and return the draws and the weights."""
    return {name: _train(join_group, name) for name in names}


def _train(join_group: JoinGroup, name: str) -> dict[str, Any]:
    torch.manual_seed(0)
    model = nn.Sequential(*(Block(drops_late=name == "late") for _ in range(2)))
    plan = {"*.up": "colwise", "*.down": "rowwise"}
    if name == "chain":
        pairs = ([nn.Linear(8, 16), Drop("features"), nn.Linear(16, 8), Drop("residual")] for _ in range(2))
        model = nn.Sequential(*(layer for pair in pairs for layer in pair))
        plan = {"0": "colwise", "2": "rowwise", "4": "colwise", "6": "rowwise"}
    if name == "lora":
        from peft import LoraConfig, inject_adapter_in_model

        inject_adapter_in_model(LoraConfig(r=2, lora_dropout=0.5, target_modules=["up", "down"]), model)
    task = Task(
        model=model,
        train_data=TensorDataset(torch.randn(8, 4, 8), torch.randn(8, 4, 8)),
        loss=nn.functional.mse_loss,
        optimizer=torch.optim.SGD,
        batch_size=4,
        steps=2,
        tensor_plan=plan,
    )
    trainer = RankTrainer(join_group, CONFIGS.get(name, CONFIGS["tensor"]), task)
    strategy = trainer.strategy
    strategy.plan.verify()
    _draws.clear()
    shares = (strategy.select_samples(trainer.order, step) for step in range(2))
    for step, batch in enumerate(training_batches(task, trainer.order, shares, trainer.group.device)):
        reseed(0, RngStream.MODEL, step, strategy.dp_info.rng_rank)
        strategy.step(batch)
    trainer.done()
    weights = [each for each in task.model.parameters() if not isinstance(each, DTensor) and not each.is_meta]
    return {**_draws, "weights": [each.tolist() for each in weights]}
