"""Told by every rank of a real group, about models that are not a plain chain of layers that all train."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor
from torch.utils.data import TensorDataset
from typing_extensions import override

from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.distributed.buckets import Sum, weighted_sum
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.compression.half import narrowing
from disttrain_runtime.strategies.parallel.shard import ShardedStrategy, add_up
from disttrain_runtime.strategies.parallel.tensor import cut_layers
from disttrain_runtime.strategies.sync.async_ring import Rounds
from disttrain_runtime.strategies.sync.moments import Moments
from disttrain_runtime.task import Task
from support.scenarios.meshes import MeshCase
from support.scenarios.strategies import RankTrainer
from support.tasks.parallel import Mean

JoinGroup = Callable[[], Any]


def of_two(join_group: JoinGroup) -> dict[str, Any]:
    """Several short ones in one group: starting processes takes longer."""
    group, _ = join_group()
    return {
        "left out": _left_out(group.rank),
        "single number": _single_number(group.rank),
        "mask": weighted_sum([torch.tensor([-math.inf, 4.0])], float(group.rank))[0].tolist(),
        "tokens": _tokens(group.rank),
        "shared": _shared(),
        "frozen": _frozen(),
        "normalised": _normalised(join_group),
        "slow": _slow(join_group),
        "woken": _woken(join_group),
    }


def _left_out(rank: int) -> list[float | None]:
    """Both ranks use the first parameter, each uses one of the next two, nobody the last."""
    parameters = [nn.Parameter(torch.zeros(2)) for _ in range(4)]
    for used in (0, 1 + rank):
        parameters[used].grad = torch.full((2,), 1.0 + used)
    add_up(parameters, dist.group.WORLD)
    return [None if p.grad is None else float(p.grad[0]) for p in parameters]


def _single_number(rank: int) -> list[float]:
    """What AdamW keeps of a parameter without dimensions, at a meeting: how often, and the moments, halved."""
    scale = nn.Parameter(torch.tensor(1.0))
    optimizer = torch.optim.AdamW([scale])
    scale.grad = torch.tensor(10.0 * (1 + rank))
    optimizer.step()
    moments = Moments().alike(optimizer.state_dict()["state"])
    return [float(optimizer.state[scale]["step"]), *(float(m) for m in weighted_sum(moments, 0.5))]


def _tokens(rank: int) -> float:
    """What all have learnt by millions of tokens, in half the width."""
    live, common = [torch.full((3,), 0.03 * (1 + rank))], [torch.zeros(3)]
    config = StrategyConfig(compression=Compression(method="fp16", error_feedback=False))
    rounds = Rounds(live, common, Synchronization(method="asyncRing"), torch.device("cpu"), counts_alone=True)
    rounds.count(8e6, 0)
    rounds.begin(1, partial(Sum, narrow=narrowing(config, progress=True)))
    rounds.take_all(1)
    return float(common[0][0])


def _shared() -> str:
    """A head that has the words' weights."""
    model = _tied()
    try:
        cut_layers(model, {"0": "row"}, init_device_mesh("cpu", (2,)))
    except TaskError as error:
        return str(error)
    return ""


def _frozen() -> list[int]:
    """Words that somebody else has trained."""
    model = nn.Sequential(nn.Embedding.from_pretrained(torch.ones(4, 6)))
    cut_layers(model, {"0": "column"}, init_device_mesh("cpu", (2,)))
    return list(model(torch.tensor([1])).shape)


def _normalised(join_group: JoinGroup) -> int:
    """Two samples in a batch, which both ranks see."""
    data = TensorDataset(torch.randn(4, 6), torch.randint(6, (4,)))
    model = nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6))
    task = Task(
        model=model, train_data=data, loss=nn.functional.cross_entropy, optimizer=torch.optim.SGD, batch_size=2, steps=2
    )
    run = RankTrainer(join_group, StrategyConfig(parallelism=Parallelism(tensor=2)), task).train(range(2)).done()
    return int(dict(run.strategy.model.named_buffers())["0.num_batches_tracked"])  # type: ignore[attr-defined]


def _slow(join_group: JoinGroup) -> list[tuple[float, int]]:
    """A backbone that learns slowly is told apart by who its parameters are: rate and number of parameters, by group."""
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6))
    slow = {id(p) for p in model[0].parameters()}

    def optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        rest = [p for p in parameters if id(p) not in slow]
        return torch.optim.SGD([{"params": model[0].parameters(), "lr": 0.1}, {"params": rest}], lr=1.0)

    task = replace(_task(model, _points()), optimizer=optimizer)
    run = RankTrainer(join_group, StrategyConfig(parallelism=Parallelism(tensor=2)), task).train(range(2)).done()
    groups = run.strategy.optimizer.param_groups  # type: ignore[attr-defined]
    held = {id(p) for p in run.strategy.model.parameters()}  # type: ignore[attr-defined]
    return [(group["lr"], sum(id(p) in held for p in group["params"])) for group in groups]


def _woken(join_group: JoinGroup) -> bool:
    """Behind a layer that begins with zeros the first gradient is zero: whether powerSGD trains what is before it later."""
    model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 6))
    nn.init.zeros_(model[1].weight)
    before = model[0].weight.detach().clone()
    data = TensorDataset(torch.randn(8, 32), torch.randint(6, (8,)))
    run = (
        RankTrainer(join_group, StrategyConfig(compression=Compression(method="powerSGD")), _task(model, data))
        .train(range(3))
        .done()
    )
    return not torch.equal(run.strategy.model[0].weight, before)  # type: ignore[attr-defined]


def _tied() -> nn.Sequential:
    """Words, what is between, and the words' weights once more."""
    layers = [nn.Embedding(16, 8), nn.Linear(8, 8), nn.Tanh(), Mean(), nn.Linear(8, 16, bias=False)]
    layers[-1].weight = layers[0].weight
    return nn.Sequential(*layers)


def head_with_the_words_weights() -> Task:
    """A small bag of words."""
    data = TensorDataset(torch.randint(16, (8, 3)), torch.randint(16, (8,)))
    return _task(_tied(), data)


def frozen_below() -> Task:
    """Somebody else's first layer, so that nothing that comes out of it needs a gradient."""
    layers = [nn.Linear(6, 6) for _ in range(4)]
    layers[0].requires_grad_(requires_grad=False)
    return _task(nn.Sequential(*layers), _points())


class Pooled(nn.Module):
    """Half of it is never used, as in many a downloaded model."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.pooler = nn.Linear(6, 6), nn.Linear(6, 6)

    @override
    def forward(self, x: Tensor) -> Tensor:
        return self.body(x)


class Branching(nn.Module):
    """Each rank goes another way."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(6, 6), nn.Linear(6, 6)

    @override
    def forward(self, x: Tensor) -> Tensor:
        return self.second(x) if dist.get_rank() else self.first(x)


def pooled() -> Task:
    return _task(Pooled(), _points())


def weighted() -> Task:
    """Some classes count more. With one sample in each part their weights would have no effect if nobody knew of them."""
    return replace(_task(Pooled(), _points()), loss=nn.CrossEntropyLoss(weight=torch.tensor([1.0, 9, 1, 5, 1, 20])))


def compiled() -> Task:
    """Whose names torch.compile has put a word before."""
    return _task(torch.compile(Pooled(), backend="eager"), _points())  # type: ignore[arg-type]


def branching() -> Task:
    return _task(Branching(), _points())


def _points() -> TensorDataset:
    return TensorDataset(torch.randn(8, 6), torch.randint(6, (8,)))


def _task(model: nn.Module, data: TensorDataset) -> Task:
    sgd = partial(torch.optim.SGD, lr=0.5)
    return Task(model=model, train_data=data, loss=nn.functional.cross_entropy, optimizer=sgd, batch_size=4, steps=3)


def trained(join_group: JoinGroup, configs: dict[str, StrategyConfig], make: Callable[[], Task]) -> dict[str, Any]:
    """The whole model after three steps, each way."""
    found: dict[str, Any] = {}
    for name, config in configs.items():
        torch.manual_seed(5)
        run = RankTrainer(join_group, config, make()).train(range(3))
        found[name] = {k: v.tolist() for k, v in run.strategy.full_state_dict().get("model", {}).items()}
        run.done()
    return found


def replaced(join_group: JoinGroup, way: MeshCase, folder: Path) -> tuple[list[list[float]], bool]:
    """At their first meeting rank 1 is given what rank 3 holds, as its replacement would be. Then: its values of what tensor parallelism does not
    cut, between two meetings; and whether a mask is what it was."""
    task = way.task()
    task.model[0].register_buffer("mask", torch.full((2,), -math.inf))
    run = RankTrainer(join_group, way.config, replace(task, optimizer=partial(torch.optim.AdamW, lr=0.01)))
    strategy = run.train(range(3)).strategy
    assert isinstance(strategy, ShardedStrategy)
    if run.group.rank == 3:
        torch.save(strategy.shard_state_dict(), folder / "part")
    run.done()
    strategy.load_shard_state_dict(
        torch.load(folder / "part", weights_only=False) if run.group.rank == 1 else strategy.shard_state_dict()
    )
    run.train(range(3, 5)).done()
    whole: list[Tensor] = [p for p in strategy.model.parameters() if not isinstance(p, DTensor)]
    return [p.tolist() for p in whole], bool((dict(strategy.model.named_buffers())["0.mask"] == -math.inf).all())


PARTS = StrategyConfig(accumulate=2)
SHARD = StrategyConfig(parallelism=Parallelism(shard="full"))
ZERO_BUBBLE = StrategyConfig(
    parallelism=Parallelism(stages=2, schedule="zeroBubble", microbatches=2, split=("1", "2", "3"))
)
