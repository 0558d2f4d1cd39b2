"""Behavior specific to the parameter server. test_matrix.py covers sharded models and the basic recovery cases."""

from __future__ import annotations

import shutil
import time
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.serialization.structure import collect_tensors
from disttrain_runtime.task.data import load_example_batch
from disttrain_runtime.task.strategies import make_strategy
from disttrain_runtime.task.strategies.compression import RESIDUAL
from disttrain_runtime.task.strategies.strategy import RANK_KEY_PREFIX
from disttrain_runtime.task.strategies.sync.parameter_server.synchronizer import SYNC_EVERY_STEPS
from support.harness.gloo_group import run_on_ranks
from support.scenarios import local_sgd
from support.scenarios.jobs import (
    kill_and_recover,
    list_restores,
    load_checkpoint,
    run_job,
    start_paused,
    with_args,
    with_strategy,
)
from support.scenarios.meshes import inject_overflow
from support.scenarios.strategies import (
    JoinGroup,
    RankTrainer,
    build_deterministic_task,
    run_each,
    train_and_get_weights,
)

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")
ALL_REDUCE = StrategyConfig()
JOB = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=("--steps=24", "--norm=false"),
    checkpoint=CheckpointConfig(every_steps=100, asynchronous=False),
)


def with_servers(servers: int | None = None, staleness: int | None = None, **fields: Any) -> StrategyConfig:
    synchronization = Synchronization(method="parameterServer", servers=servers, max_staleness=staleness)
    return StrategyConfig(synchronization=synchronization, **fields)


def train_all(world: int, configs: dict[str, StrategyConfig], steps: int = 2 * SYNC_EVERY_STEPS) -> dict[str, Any]:
    """Return the weights that each strategy trains, after checking that all ranks have the same."""
    first, *others = run_on_ranks(world, run_each, configs, train_and_get_weights, {}, steps)
    assert all(weights == first for weights in others)
    return {name: torch.tensor(weights) for name, weights in first.items()}


def test_synchronous_servers_match_single_rank() -> None:
    """The last batch of an epoch has 4 samples, and clipping needs the norm over all servers."""
    configs = {"one": with_servers(1), "two": with_servers(2), "all": with_servers()}
    configs |= {"accumulate": with_servers(2, 0, accumulate=2)}
    configs |= {f"clipped {servers}": with_servers(servers, max_grad_norm=0.2) for servers in (1, 3)}
    expected = train_all(1, {"plain": ALL_REDUCE, "clipped": replace(ALL_REDUCE, max_grad_norm=0.2)})
    for name, weights in train_all(3, configs).items():
        torch.testing.assert_close(weights, expected["clipped" if "clipped" in name else "plain"], rtol=2e-5, atol=2e-6)


def test_single_rank_serves_itself() -> None:
    weights = train_all(1, {"allReduce": ALL_REDUCE, "server": with_servers()}, SYNC_EVERY_STEPS)
    assert torch.equal(weights["server"], weights["allReduce"])


def test_bf16_gradients_change_only_rounding() -> None:
    half = with_servers(compression=Compression(method="bf16", error_feedback=False))
    weights = train_all(3, {"full": with_servers(), "half": half}, SYNC_EVERY_STEPS)
    assert not torch.equal(weights["half"], weights["full"])
    torch.testing.assert_close(weights["half"], weights["full"], rtol=4e-3, atol=4e-3)


def test_nearly_lossless_compression_with_error_feedback() -> None:
    compressions = (
        Compression(),
        Compression(method="topK", ratio=1.0),
        Compression(method="powerSGD", rank=16),
        Compression(method="bf16"),
    )
    weights = train_all(3, {c.method: with_servers(2, compression=c) for c in compressions})
    for name, tolerance in (("topK", 1e-4), ("powerSGD", 1e-4), ("bf16", 4e-3)):
        torch.testing.assert_close(weights[name], weights["none"], rtol=tolerance, atol=tolerance)


def train_with_slow_rank(
    join_group: JoinGroup, config: StrategyConfig
) -> tuple[list[int], list[float], dict[str, float]]:
    """Return the staleness of each step, the weights at the first sync point, and the metrics."""
    trainer = RankTrainer(join_group, config, build_deterministic_task())
    for step in range(SYNC_EVERY_STEPS):
        if trainer.group.rank == trainer.group.world_size - 1:
            time.sleep(0.05)
        trainer.train(range(step, step + 1))
    staleness = list(trainer.strategy.sync._staleness_per_step)  # type: ignore[attr-defined]
    return staleness, trainer.done().weights.tolist(), dict(trainer.strategy.metrics())


@pytest.mark.parametrize("bound", [0, 3])
def test_slow_rank_raises_staleness_up_to_bound(bound: int) -> None:
    staleness, weights, metrics = zip(*run_on_ranks(3, train_with_slow_rank, with_servers(2, bound)), strict=True)
    assert max(staleness[0]) == max(map(max, staleness)) == metrics[0]["stalenessMax"] == bound
    assert weights[0] == weights[1] == weights[2]
    assert not bound or 0 < metrics[0]["stalenessMean"] <= bound


def test_stale_server_is_replaced_between_sync_points(tmp_path: Path) -> None:
    ranks, gate = start_paused(tmp_path, replace(JOB, strategy=with_servers(1, 2)), 3, 20, rank=0, snapshot_steps=1)
    kill_and_recover(ranks, gate, 0)
    assert list_restores(ranks)[-1] == (SYNC_EVERY_STEPS, "memory")
    assert ranks.reports.progress.metrics["stalenessMax"] <= 2
    *_, last = ranks.reports.training_metrics.values()
    assert set(last) == {"loss", "lr", "stalenessMean", "stalenessMax"}
    assert last["lr"] == pytest.approx(0), "the reported rate follows the cosine schedule"


def test_checkpoint_of_three_servers_resumes_with_one(tmp_path: Path) -> None:
    config = with_args(JOB, "--dropout=0", "--noise=0")
    config = replace(config, checkpoint=CheckpointConfig(every_steps=SYNC_EVERY_STEPS, asynchronous=False))
    run_job(tmp_path, "baseline", config, 1)
    run_job(tmp_path, "job", replace(config, strategy=with_servers()), 3)
    shutil.rmtree(tmp_path / "job" / "checkpoints" / "step-00000024")
    ranks = run_job(tmp_path, "job", replace(config, strategy=with_servers(1)), 2)
    assert list_restores(ranks) == [(SYNC_EVERY_STEPS, "volume")]
    actual, expected = (load_checkpoint(tmp_path, name, 24)["model"] for name in ("job", "baseline"))
    torch.testing.assert_close(actual, expected, rtol=2e-4, atol=2e-5)


def test_residuals_of_a_replica_stay_equal_after_a_failure(tmp_path: Path) -> None:
    """Otherwise the tensor-parallel ranks would send different gradients for the last layer, which both hold."""
    config = local_sgd.config("parameterServer", save=SYNC_EVERY_STEPS, max_staleness=2)
    config = with_strategy(config, parallelism=Parallelism(tensor=2), compression=Compression(method="topK", ratio=0.1))
    ranks, gate = start_paused(tmp_path, config, 4, 18, snapshot_steps=1)
    kill_and_recover(ranks, gate, 1)
    assert list_restores(ranks) == [(0, "none"), (SYNC_EVERY_STEPS, "memory")]
    checkpoint = load_checkpoint(tmp_path, "job", 22)
    kept, replacement = (checkpoint[f"{RANK_KEY_PREFIX}{rank}"][RESIDUAL]["4.weight"] for rank in (0, 1))
    assert kept.any() and torch.equal(kept, replacement)


def is_snapshot_unchanged_by_updates(join_group: JoinGroup) -> bool:
    trainer = RankTrainer(join_group, with_servers(), build_deterministic_task()).train(range(SYNC_EVERY_STEPS))
    state = trainer.copy_state()
    before = deepcopy(state[0])
    trainer = RankTrainer(join_group, with_servers(), build_deterministic_task(), state=state)
    trainer.train(range(SYNC_EVERY_STEPS, 2 * SYNC_EVERY_STEPS))
    return all(map(torch.equal, collect_tensors(before), collect_tensors(state[0]), strict=True))


def test_updates_after_restore_do_not_change_snapshot() -> None:
    assert run_on_ranks(1, is_snapshot_unchanged_by_updates) == [True]


def count_optimizer_hook_calls(join_group: JoinGroup) -> int:
    task, calls = build_deterministic_task(), []

    def make_optimizer(parameters: Any) -> torch.optim.Optimizer:
        optimizer = task.optimizer(parameters)
        optimizer.register_step_post_hook(lambda *_: calls.append(None))
        return optimizer

    trainer = RankTrainer(join_group, with_servers(1), replace(task, optimizer=make_optimizer))
    trainer.train(range(SYNC_EVERY_STEPS)).done()
    return len(calls)


def test_optimizer_hooks_run_once_per_step_on_servers_only() -> None:
    assert run_on_ranks(2, count_optimizer_hook_calls) == [SYNC_EVERY_STEPS, 0]


def test_restored_servers_follow_current_learning_rate() -> None:
    with single_rank_group():
        task = replace(build_deterministic_task(), schedule=None)
        old, new = (
            make_strategy(with_servers(), replace(task, optimizer=partial(torch.optim.SGD, lr=rate)), CPU)
            for rate in (0.1, 0.01)
        )
        for strategy in (old, new):
            strategy.join(Group(0, 1, CPU))
            strategy.broadcast_initial_state()
        new.load_state_dict(old.state_dict(), {})
        new.reapply_hyperparameters(4, old.state.hyperparameters)
        assert new.learning_rate == 0.01


def test_full_matrix_optimizer_is_rejected_with_tensor_parallelism() -> None:
    task = replace(build_deterministic_task(), optimizer=torch.optim.Adafactor)
    strategy = make_strategy(with_servers(parallelism=Parallelism(tensor=2)), task, CPU)
    with pytest.raises(TaskError, match="Adafactor needs whole matrices"):
        strategy.warm_up(load_example_batch(task, 2, CPU))


def test_fp16_matches_all_reduce() -> None:
    """fp16 has three digits, and the gradients are summed in another order. Clipping must use the unscaled norm."""
    configs = {
        "servers": with_servers(2, precision="fp16", max_grad_norm=0.2),
        "stale": with_servers(2, 1, precision="fp16", compression=Compression(method="topK", ratio=1.0)),
        "allReduce": replace(ALL_REDUCE, precision="fp16", max_grad_norm=0.2),
    }
    weights = train_all(3, configs)
    torch.testing.assert_close(weights["servers"], weights["allReduce"], rtol=5e-3, atol=5e-3)


def overflow_on_last_rank(join_group: JoinGroup, config: StrategyConfig) -> tuple[bool, bool, float]:
    """Return whether the overflowing step and the next one changed the weights, and the final loss scale."""
    first = SYNC_EVERY_STEPS
    trainer = RankTrainer(join_group, config, build_deterministic_task()).train(range(first))
    before = trainer.weights
    with inject_overflow(trainer.strategy) if trainer.group.rank == 2 else nullcontext():
        trainer.train(range(first, first + 1))
    # The update of a step reaches the model at the beginning of the next one.
    changed = [not torch.equal(trainer.train(range(step, step + 1)).weights, before) for step in (first + 1, first + 2)]
    trainer.train(range(first + 3, 2 * first)).done()
    return changed[0], changed[1], trainer.strategy.precision.scale


@pytest.mark.parametrize("compression", ["none", "topK"])
def test_overflow_on_one_rank_skips_step_and_lowers_all_scales(compression: str) -> None:
    config = with_servers(2, precision="fp16", compression=Compression(method=compression))
    assert run_on_ranks(3, overflow_on_last_rank, config) == [(False, True, 2.0**15)] * 3
