"""Models are partitioned before they get their values, under every plan and through every kind of recovery."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from functools import partial, partialmethod
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

from typing import override

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.distributed.group import leave_group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies import Strategy
from disttrain_runtime.task.strategies.parallel.fsdp import apply_fsdp
from support.full_state import gather_full_state
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks, StepGate
from support.scenarios.jobs import kill_ranks
from support.scenarios.reference import find_differences, train_reference
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks.parallel import build

pytestmark = pytest.mark.torch

FULL = StrategyConfig(parallelism=Parallelism(shard="full"))
PLANS = {
    "replicated": StrategyConfig(),
    "full": FULL,
    "tensor": StrategyConfig(parallelism=Parallelism(tensor=2)),
    "pipeline": StrategyConfig(parallelism=Parallelism(stages=2, microbatches=2)),
}
COMBINED = {
    "full-tensor": StrategyConfig(parallelism=Parallelism(shard="full", tensor=2)),
    "hybrid": StrategyConfig(parallelism=Parallelism(shard="hybrid")),
    "pipeline-full": StrategyConfig(parallelism=Parallelism(shard="full", stages=2, microbatches=2)),
    "pipeline-tensor": StrategyConfig(parallelism=Parallelism(tensor=2, stages=2, microbatches=2)),
}


def scale_blocks(module: Any) -> None:
    """Change a child's weights after its own initialization, as GPT-2 does."""
    if hasattr(module, "down"):
        module.down.weight.data.mul_(0.5)
        module.down.weight.data[1].zero_()


def build_task(meta: bool = True, steps: int = 4, gate_dir: Path | None = None, trigger_step: int = 0) -> Task:
    """Build a task whose initial weights are the same on both devices."""
    make = partial(build, planned=True, sgd=0.1, steps=steps, gate_dir=gate_dir, trigger_steps=[trigger_step])
    task = replace(make(), schedule=None)
    torch.manual_seed(7)
    with torch.device("meta" if meta else "cpu"):
        layers = [type(layer)(*_list_arguments(layer)) for layer in task.model.children()]
    model = nn.Sequential(*layers)
    return (
        replace(task, model=model, initializer=scale_blocks) if meta else replace(task, model=model.apply(scale_blocks))
    )


def _list_arguments(layer: Any) -> tuple[Any, ...]:
    return (layer.in_features, layer.out_features) if isinstance(layer, nn.Linear) else (layer.up.in_features, 0.0)


def compare_with_plain_loop(trainer: RankTrainer, reference: Task, replicas: int = 1) -> list[str]:
    state = gather_full_state(trainer.train(range(reference.total_steps)).strategy).get("model")
    trainer.done()
    return find_differences(state, *train_reference(reference, replicas)) if state else []


def train_plans(join_group: JoinGroup, plans: Mapping[str, StrategyConfig]) -> dict[str, list[str]]:
    return {
        name: compare_with_plain_loop(RankTrainer(join_group, config, build_task(), per_worker=2), build_task(False))
        for name, config in plans.items()
    }


@pytest.mark.parametrize("world", [2, 4])
def test_meta_model_trains_like_model_built_on_cpu(world: int) -> None:
    plans = PLANS if world == 2 else COMBINED
    assert run_on_ranks(world, train_plans, plans)[0] == {name: [] for name in plans}


def train_hub_models(join_group: JoinGroup, folder: Path) -> dict[str, list[str]]:
    """Train each hub model with `shard: full` from its files, and check the initialization of transformers."""
    from support.tasks import hub_models

    results = {}
    for name in hub_models.MODELS:
        reference, base = hub_models.make_task(name), hub_models.make_model("llama" if name == "lora" else name)
        files = folder / f"{name}-{torch.multiprocessing.current_process().pid}"
        leave_group()  # In a group, only rank zero would write the files.
        base.save_pretrained(files, max_shard_size="40KB")  # type: ignore[operator]
        with torch.device("meta"):
            loaded, initialized = hub_models.make_model(name), hub_models.make_model(name)
        trainer = RankTrainer(join_group, FULL, hub_models.make_task(name, model=loaded, pretrained=files))
        state = gather_full_state(trainer.strategy).get("model", {})
        reference.model.load_state_dict({key: value for key, value in state.items() if "lora_" in key}, strict=False)
        results[name] = compare_with_plain_loop(trainer, reference, replicas=2 if name == "resnet" else 1)

        trainer = RankTrainer(join_group, FULL, hub_models.make_task(name, model=initialized))
        state = gather_full_state(trainer.strategy).get("model", {})
        trainer.done()
        expected = hub_models.make_model(name).state_dict()
        results[name] += [f"{key} is initialized differently" for key in state if _differs(state[key], expected[key])]
    return results


def _differs(actual: Tensor, expected: Tensor) -> bool:
    """Return whether two tensors are evidently not drawn from the same distribution."""
    if expected.unique().numel() == 1:
        return not torch.equal(actual, expected)
    return expected.numel() >= 64 and not 0.6 < actual.std() / expected.std() < 1.6


@pytest.mark.usefixtures("preloaded_transformers")
def test_hub_models_are_materialized_shard_by_shard(tmp_path: Path) -> None:
    pytest.importorskip("peft")
    results = run_on_ranks(2, train_hub_models, tmp_path)[0]
    assert len(results) == 7 and not any(results.values()), results


def partition_twice(join_group: JoinGroup) -> list[str]:
    """Start from the values that the model was built with a second time, as after the repair of a checkpoint."""
    start = Strategy.broadcast_initial_state
    with patch.object(Strategy, "broadcast_initial_state", partialmethod(start, is_provisional=True)):
        trainer = RankTrainer(join_group, FULL, build_task(False))
    trainer.strategy.broadcast_initial_state()
    return compare_with_plain_loop(trainer, build_task(False))


ADAM = partial(torch.optim.AdamW, lr=0.01, eps=1e-4, weight_decay=0.1)


class Branches(nn.Module):
    """A model with a layer that is never used, and with blocks that depend on the rank if `by_rank` is set."""

    def __init__(self, *, by_rank: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.blocks, self.unused = nn.ModuleList(nn.Linear(12, 12) for _ in range(2)), nn.Linear(2, 2)
        self.head, self.by_rank = nn.Linear(12, 2), by_rank

    @override
    def forward(self, inputs: Tensor) -> Any:
        return self.head(self.blocks[torch.distributed.get_rank() if self.by_rank else 0](inputs))


def train_branches(join_group: JoinGroup) -> list[str]:
    with pytest.raises(TaskError, match="have run different blocks"):
        RankTrainer(join_group, FULL, replace(build(), model=Branches(by_rank=True))).train(range(1))
    torch.distributed.barrier()
    task, reference = (replace(build_task(False), model=Branches(by_rank=False), optimizer=ADAM) for _ in range(2))
    return compare_with_plain_loop(RankTrainer(join_group, FULL, task), reference)


@pytest.mark.parametrize("scenario", [partition_twice, train_branches])
def test_sharded_scenario_matches_plain_loop(scenario: Any) -> None:
    assert run_on_ranks(2, scenario)[0] == []


@pytest.mark.parametrize(
    ("meta", "every_steps", "world", "restored"),
    [(True, 2, 2, "volume"), (True, 100, 2, "none"), (False, 100, 1, "none")],
    ids=["checkpoint", "initializer", "built-weights"],
)
def test_recovery_without_snapshots(tmp_path: Path, meta: bool, every_steps: int, world: int, restored: str) -> None:
    gate = StepGate(tmp_path / "gates", 6)
    config = RunConfig(
        entrypoint=f"{__name__}:build_task",
        args=(f"--meta={str(meta).lower()}", "--steps=8", f"--gate_dir={gate.path.parent}", "--trigger_step=6"),
        strategy=FULL,
        checkpoint=CheckpointConfig(every_steps=every_steps, asynchronous=False),
        recovers_from_memory=False,
    )
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job", supervised=True, snapshot_steps=1) as ranks:
        gate.wait_for_rank()
        kill_ranks(ranks, gate, 1)
        ranks.restart(incarnation=2, world=world)
        assert ranks.wait_for_exit()[:world] == [0] * world, ranks.output(0)
    assert [restore.source for restore in ranks.reports.restores] == ["none", restored]
    saved = load_file(tmp_path / "job/checkpoints/step-00000008/model.safetensors")
    assert not find_differences(saved, *train_reference(build_task(False, steps=8)))


def measure_memory(folder: Path, strategy: StrategyConfig, world: int, *args: str, saves: bool = False) -> Any:
    """Return the highest resident and peak memory in model sizes at each pass, and the restored step.

    The four passes of the trials are left out. They precede the partition, and count for the later peaks.
    """
    config = RunConfig(
        entrypoint="support.tasks.large_model:build", args=args, strategy=strategy, recovers_from_memory=False,
        checkpoint=CheckpointConfig(every_steps=100 if saves else None, resume="Always"),
    )  # fmt: skip
    logs = folder / f"logs-{len(list(folder.iterdir()))}"
    with Ranks(logs, config, world, job_dir=folder / "job" if saves else None) as ranks:
        assert ranks.wait_for_exit(420) == [0] * world, ranks.output(0)
    rows = [re.findall(r"resident ([\d.]+), peak ([\d.]+)", ranks.output(rank))[4:] for rank in range(world)]
    return torch.tensor([[list(map(float, pair)) for pair in row] for row in rows]).amax(0), ranks.reports.restores[
        0
    ].step


def test_accumulation_keeps_gradients_sharded(tmp_path: Path) -> None:
    once, twice = (measure_memory(tmp_path, replace(FULL, accumulate=count), 2)[0][-1, 1] for count in (1, 2))
    assert twice < once + 0.25, (once, twice)


def test_mixed_trained_dtypes_are_refused() -> None:
    model = nn.Linear(2, 2)
    model.bias.data = model.bias.data.bfloat16()
    with single_rank_group(), pytest.raises(TaskError, match="one has torch.bfloat16 and torch.float32"):
        apply_fsdp(model, init_device_mesh("cpu", (1,)), MixedPrecisionPolicy(), reshard_after_forward=True, cast=None)


def test_sharded_rank_frees_model_as_built(tmp_path: Path) -> None:
    replicated, _ = measure_memory(tmp_path, StrategyConfig(), 2, "--meta=false")
    sharded, _ = measure_memory(tmp_path, FULL, 2, "--meta=false")
    assert sharded[0, 0] < 0.9 and sharded[-1, 1] < 0.75 * replicated[-1, 1], (sharded, replicated)


def test_no_rank_holds_whole_model(tmp_path: Path) -> None:
    """A quarter each of the weights, the gradients and the copy for the checkpoint leaves room for one block."""
    for steps in (1, 2):
        memory, restored = measure_memory(
            tmp_path, FULL, 4, "--layers=96", "--width=1024", f"--steps={steps}", saves=True
        )
        # The last pass is the final evaluation, which follows the save and the export.
        assert restored == steps - 1 and len(memory) == 2 and memory[-1, 1] < 1, memory
