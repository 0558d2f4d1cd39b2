"""What a rank says that it does while its model runs: by that its agent tells who waits and who hangs."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.parallel.pipeline.stage import get_forward_phase
from disttrain_runtime.strategies.replica import Replica
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import JoinGroup, RankTrainer, build_deterministic_task, run_each

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def test_a_stage_that_waits_for_its_first_microbatch_says_so() -> None:
    """Or it would be blamed when the stage before it hangs."""
    _, last = run_on_ranks(2, phases, StrategyConfig(parallelism=Parallelism(stages=2, microbatches=4)))
    assert last[:2] == [Phase.SYNCHRONIZING, Phase.FORWARD]


def test_on_a_gpu_a_stage_may_wait_for_another_one_anywhere() -> None:
    """The processor runs ahead of what the device waits for, until it has to stop."""
    cpu, gpu = torch.device("cpu"), torch.device("cuda")
    assert get_forward_phase(cpu, shared=False) is Phase.FORWARD
    assert get_forward_phase(gpu, shared=False) is get_forward_phase(cpu, shared=True) is Phase.SYNCHRONIZING


@pytest.mark.more
def test_ranks_that_compute_a_layer_together_never_say_that_they_wait_for_nobody() -> None:
    """Or who waits on the way for one whose data is late would be ended as hung."""
    ways = {
        "tensor": Parallelism(tensor=2),
        "shard": Parallelism(shard="full"),
        "stages, too": Parallelism(stages=2, microbatches=4, tensor=2),
        "stages alone": Parallelism(stages=2, microbatches=4),
    }
    for told in run_on_ranks(
        4, run_each, {name: StrategyConfig(parallelism=way) for name, way in ways.items()}, phases
    ):
        assert [name for name, found in told.items() if Phase.FORWARD in found] == ["stages alone"]
        assert all({Phase.SYNCHRONIZING, Phase.BACKWARD} <= set(found) for found in told.values())


def test_batch_statistics_of_all_ranks_are_waited_for() -> None:
    for norm, expected in ((nn.BatchNorm1d(16), [Phase.FORWARD]), (nn.SyncBatchNorm(16), [])):
        strategy, found = listened(nn.Sequential(nn.Linear(12, 16), norm, nn.Linear(16, 2)))
        strategy.model(torch.randn(4, 12))
        assert found == expected


def test_a_gpu_that_tries_its_kernels_for_a_new_shape_is_given_time(monkeypatch: pytest.MonkeyPatch) -> None:
    strategy, found = listened(nn.Linear(12, 2))
    for benchmark, device in ((False, "cuda"), (True, "cpu"), (True, "cuda")):
        monkeypatch.setattr(torch.backends.cudnn, "benchmark", benchmark)
        strategy.device = torch.device(device)
        found.clear()
        for samples in (8, 8, 5, 8, 5):
            strategy.model(torch.randn(samples, 12))
        tries = [0, 2] if benchmark and device == "cuda" else []
        assert found == [Phase.STARTING if number in tries else Phase.FORWARD for number in range(5)]
    found.clear()
    for samples in range(10, 40):  # each padded in its own way
        strategy.model(torch.randn(samples, 12))
    assert found.count(Phase.STARTING) < 8


def listened(model: nn.Module) -> tuple[Replica, list[Phase]]:
    """A strategy, and what it will say."""
    strategy = make_strategy(StrategyConfig(), replace(build_deterministic_task(), model=model), torch.device("cpu"))
    found: list[Phase] = []
    strategy.enter = found.append
    assert isinstance(strategy, Replica)
    return strategy, found


def phases(join_group: JoinGroup, config: StrategyConfig) -> list[Phase]:
    """What a rank says that it does in a step."""
    blocks = [nn.Sequential(nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 12)) for _ in range(2)]
    run = RankTrainer(join_group, config, replace(build_deterministic_task(), model=nn.Sequential(*blocks)))
    found: list[Phase] = []
    run.strategy.enter = found.append
    run.train(range(1)).done()
    return found
