"""Tasks with tied, frozen or unused parameters, and scenarios for `run_on_ranks` that train them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor
from torch.utils.data import TensorDataset
from typing_extensions import override

from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.distributed.buckets import weighted_sum
from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies.parallel.shard import all_reduce_gradients
from disttrain_runtime.task.strategies.parallel.tensor_sharder import TensorSharder
from disttrain_runtime.task.strategies.sync.moments import MomentCollector
from support.scenarios.meshes import MeshCase, collect_weights
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks.parallel import Mean

_TENSOR_PARALLEL = StrategyConfig(parallelism=Parallelism(tensor=2))


class UnusedLayerModel(nn.Module):
    """Has a layer that is never used, like the pooler of many pretrained models."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.pooler = nn.Linear(6, 6), nn.Linear(6, 6)

    @override
    def forward(self, x: Tensor) -> Tensor:
        return self.body(x)


class BranchingModel(nn.Module):
    """Uses a different layer on rank 0 than on the others."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(6, 6), nn.Linear(6, 6)

    @override
    def forward(self, x: Tensor) -> Tensor:
        return self.second(x) if dist.get_rank() else self.first(x)


def build_unused_layer_task() -> Task:
    return _build_task(UnusedLayerModel())


def build_branching_task() -> Task:
    return _build_task(BranchingModel())


def build_tied_embedding_task() -> Task:
    return _build_task(_build_tied_model(), TensorDataset(torch.randint(16, (8, 3)), torch.randint(16, (8,))))


def build_frozen_layer_task() -> Task:
    """Build a task whose first layer is frozen, so that its output needs no gradient."""
    layers = [nn.Linear(6, 6) for _ in range(4)]
    layers[0].requires_grad_(requires_grad=False)
    return _build_task(nn.Sequential(*layers))


def build_class_weight_task() -> Task:
    """Build a task with class weights, which cancel out in a microbatch of one sample unless they are detected."""
    return replace(build_unused_layer_task(), loss=nn.CrossEntropyLoss(weight=torch.tensor([1.0, 9, 1, 5, 1, 20])))


def build_compiled_task() -> Task:
    return _build_task(torch.compile(UnusedLayerModel(), backend="eager"))  # type: ignore[arg-type]


def train_task(join_group: JoinGroup, config: StrategyConfig, build: Callable[[], Task]) -> dict[str, Any] | None:
    """Return the full model after three steps on rank 0."""
    torch.manual_seed(5)
    return collect_weights(RankTrainer(join_group, config, build()).train(range(3)))


def train_after_restart(join_group: JoinGroup, case: MeshCase) -> tuple[list[Any], bool]:
    """Restart at the first sync point, and train two more steps.

    Returns:
        This rank's unsharded parameters, and whether a buffer of -inf is unchanged.
    """

    def start(state: Any = None) -> RankTrainer:
        task = replace(case.task(), optimizer=partial(torch.optim.AdamW, lr=0.01))
        task.model[0].register_buffer("mask", torch.full((2,), -math.inf))
        return RankTrainer(join_group, case.config, task, state=state)

    trainer = start().train(range(3))
    strategy = start(trainer.copy_state()).train(range(3, 5)).done().strategy
    unsharded = [p.tolist() for p in strategy.model.parameters() if not isinstance(p, DTensor)]
    return unsharded, bool((dict(strategy.model.named_buffers())["0.mask"] == -math.inf).all())


def run_short_checks(join_group: JoinGroup) -> dict[str, Any]:
    """Run several short scenarios on two ranks, because starting the processes takes longer than they do."""
    group, _ = join_group()
    return {
        "missing gradients": _reduce_missing_gradients(group.rank),
        "scalar moments": _average_scalar_moments(group.rank),
        "infinite mask": weighted_sum([torch.tensor([-math.inf, 4.0])], float(group.rank))[0].tolist(),
        "frozen embedding": _shard_frozen_embedding(),
        "huge weights": _compare_fp16_ring_with_huge_weights(join_group),
        "batch norm": _count_batch_norm_steps(join_group),
        "param groups": _list_param_groups(join_group),
        "zero gradient": _does_power_sgd_train_after_zero_gradient(join_group),
    }


def _reduce_missing_gradients(rank: int) -> list[float | None]:
    """Both ranks use the first parameter, each uses one of the next two, and neither uses the last."""
    parameters = [nn.Parameter(torch.zeros(2)) for _ in range(4)]
    for used in (0, 1 + rank):
        parameters[used].grad = torch.full((2,), 1.0 + used)
    all_reduce_gradients(parameters, dist.group.WORLD)
    return [None if p.grad is None else float(p.grad[0]) for p in parameters]


def _average_scalar_moments(rank: int) -> list[float]:
    """Return AdamW's step count and averaged moments for a zero-dimensional parameter."""
    scale = nn.Parameter(torch.tensor(1.0))
    optimizer = torch.optim.AdamW([scale])
    scale.grad = torch.tensor(10.0 * (1 + rank))
    optimizer.step()
    moments = MomentCollector().collect(optimizer.state_dict()["state"])
    return [float(optimizer.state[scale]["step"]), *(float(m) for m in weighted_sum(moments, 0.5))]


def _shard_frozen_embedding() -> list[int]:
    model = nn.Sequential(nn.Embedding.from_pretrained(torch.ones(4, 6)))
    task = replace(_build_task(model.append(nn.Linear(6, 6))), tensor_plan={"0": "column"})
    TensorSharder(task, Parallelism(tensor=2)).shard(model, init_device_mesh("cpu", (2,)))
    return list(model[0](torch.tensor([1])).shape)


def _compare_fp16_ring_with_huge_weights(join_group: JoinGroup) -> tuple[float, list[float]]:
    """Take one step whose samples weigh millions of tokens. Return the relative error of fp16, and the change."""
    changes = []
    for compression in (Compression(), Compression(method="fp16", error_feedback=False)):
        torch.manual_seed(5)
        task = replace(_build_task(nn.Linear(6, 6)), weight=lambda targets: torch.full(targets.shape, 4e6), steps=1)
        config = StrategyConfig(synchronization=Synchronization(method="asyncRing"), compression=compression)
        trainer = RankTrainer(join_group, config, task)
        before = trainer.weights
        changes.append(trainer.train(range(1)).done().weights - before)
    exact, rounded = changes
    return float((rounded - exact).norm() / exact.norm()), rounded.tolist()


def _count_batch_norm_steps(join_group: JoinGroup) -> int:
    data = TensorDataset(torch.randn(4, 6), torch.randint(6, (4,)))
    model = nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6))
    trainer = RankTrainer(join_group, _TENSOR_PARALLEL, replace(_build_task(model, data), batch_size=2, steps=2))
    return int(dict(trainer.train(range(2)).done().strategy.model.named_buffers())["0.num_batches_tracked"])


def _list_param_groups(join_group: JoinGroup) -> list[tuple[float, int]]:
    """Select a backbone by identity. Return each group's learning rate and number of trained parameters."""
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6))
    backbone = {id(p) for p in model[0].parameters()}

    def make_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        head = [p for p in parameters if id(p) not in backbone]
        return torch.optim.SGD([{"params": model[0].parameters(), "lr": 0.1}, {"params": head}], lr=1.0)

    task = replace(_build_task(model), optimizer=make_optimizer)
    strategy = RankTrainer(join_group, _TENSOR_PARALLEL, task).train(range(2)).done().strategy
    trained = {id(p) for p in strategy.model.parameters()}
    return [(group["lr"], sum(id(p) in trained for p in group["params"])) for group in strategy.optimizer.param_groups]


def _does_power_sgd_train_after_zero_gradient(join_group: JoinGroup) -> bool:
    """The first layer's first gradient is zero, because the next layer is initialized with zeros."""
    model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 6))
    nn.init.zeros_(model[1].weight)
    before = model[0].weight.detach().clone()
    task = _build_task(model, TensorDataset(torch.randn(8, 32), torch.randint(6, (8,))))
    RankTrainer(join_group, StrategyConfig(compression=Compression(method="powerSGD")), task).train(range(3)).done()
    return not torch.equal(model[0].weight, before)


def _build_tied_model() -> nn.Sequential:
    layers = [nn.Embedding(16, 8), nn.Linear(8, 8), nn.Tanh(), Mean(), nn.Linear(8, 16, bias=False)]
    layers[-1].weight = layers[0].weight
    return nn.Sequential(*layers)


def _build_task(model: nn.Module, data: TensorDataset | None = None) -> Task:
    data = data or TensorDataset(torch.randn(8, 6), torch.randint(6, (8,)))
    sgd = partial(torch.optim.SGD, lr=0.5)
    return Task(model=model, train_data=data, loss=nn.functional.cross_entropy, optimizer=sgd, batch_size=4, steps=3)
