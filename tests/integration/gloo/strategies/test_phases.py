"""The phases that a rank reports during a step, from which the watchdog tells a hung rank from a waiting one."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.task.strategies import Strategy, StrategyHooks, make_strategy
from disttrain_runtime.task.strategies.parallel.pipeline.stage import get_forward_phase
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import JoinGroup, RankTrainer, build_deterministic_task, run_each

pytestmark = pytest.mark.torch


def test_stage_reports_waiting_for_first_microbatch() -> None:
    """Otherwise it would be blamed when the previous stage hangs."""
    _, last = run_on_ranks(2, record_phases, StrategyConfig(parallelism=Parallelism(stages=2, microbatches=4)))
    assert last[:2] == [Phase.SYNCHRONIZING, Phase.FORWARD]


def test_gpu_stage_may_wait_during_forward() -> None:
    """The CPU runs ahead of the device, and may block anywhere."""
    cpu, gpu = torch.device("cpu"), torch.device("cuda")
    assert get_forward_phase(cpu, shared=False) is Phase.FORWARD
    assert get_forward_phase(gpu, shared=False) is get_forward_phase(cpu, shared=True) is Phase.SYNCHRONIZING


def test_sharded_layers_never_report_forward() -> None:
    """Otherwise a rank that waits inside a layer for a peer with slow data would be killed as hung."""
    plans = {
        "tensor": Parallelism(tensor=2),
        "shard": Parallelism(shard="full"),
        "stages, too": Parallelism(stages=2, microbatches=4, tensor=2),
        "stages alone": Parallelism(stages=2, microbatches=4),
    }
    for by_plan in run_on_ranks(
        4, run_each, {name: StrategyConfig(parallelism=plan) for name, plan in plans.items()}, record_phases
    ):
        assert [name for name, phases in by_plan.items() if Phase.FORWARD in phases] == ["stages alone"]
        assert all({Phase.SYNCHRONIZING, Phase.BACKWARD} <= set(phases) for phases in by_plan.values())


def test_sync_batch_norm_does_not_report_forward() -> None:
    for norm, expected in ((nn.BatchNorm1d(16), [Phase.FORWARD]), (nn.SyncBatchNorm(16), [])):
        strategy, phases = make_recording_strategy(nn.Sequential(nn.Linear(12, 16), norm, nn.Linear(16, 2)))
        strategy.model(torch.randn(4, 12))
        assert phases == expected


def test_cudnn_autotuning_reports_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    strategy, phases = make_recording_strategy(nn.Linear(12, 2))
    for benchmark, device in ((False, "cuda"), (True, "cpu"), (True, "cuda")):
        monkeypatch.setattr(torch.backends.cudnn, "benchmark", benchmark)
        strategy.plan.device = torch.device(device)
        phases.clear()
        for samples in (8, 8, 5, 8, 5):
            strategy.model(torch.randn(samples, 12))
        autotuned = [0, 2] if benchmark and device == "cuda" else []
        assert phases == [Phase.STARTING if number in autotuned else Phase.FORWARD for number in range(5)]
    phases.clear()
    for samples in range(10, 40):  # Per-batch padding gives every step a new shape.
        strategy.model(torch.randn(samples, 12))
    assert phases.count(Phase.STARTING) < 8


def test_cudnn_autotuning_is_reported_if_forward_may_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    gossip = StrategyConfig(synchronization=Synchronization(method="gossip"))
    strategy, phases = make_recording_strategy(nn.Linear(12, 2), gossip)
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    monkeypatch.setattr(strategy.plan, "_may_wait_in_forward", True)  # Only a plan that is built on a GPU sets it.
    strategy.plan.device = torch.device("cuda")
    for _ in range(2):
        strategy.model(torch.randn(8, 12))
    assert phases == [Phase.STARTING, Phase.SYNCHRONIZING]


def make_recording_strategy(model: nn.Module, config: StrategyConfig | None = None) -> tuple[Strategy, list[Phase]]:
    """Return a strategy and the list to which it appends its phases."""
    phases: list[Phase] = []
    task = replace(build_deterministic_task(), model=model)
    hooks = StrategyHooks(enter=phases.append)
    return make_strategy(config or StrategyConfig(), task, torch.device("cpu"), hooks), phases


def record_phases(join_group: JoinGroup, config: StrategyConfig) -> list[Phase]:
    """Return the phases that this rank reports in one step."""
    blocks = [nn.Sequential(nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 12)) for _ in range(2)]
    task, phases = replace(build_deterministic_task(), model=nn.Sequential(*blocks)), list[Phase]()
    trainer = RankTrainer(join_group, config, task, hooks=StrategyHooks(enter=phases.append))
    phases.clear()
    trainer.train(range(1)).done()
    return phases
