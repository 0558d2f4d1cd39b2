"""Parameter servers: synchronous ones train what one rank trains; asynchronous ones are as old as they may be; any rank may die."""

from __future__ import annotations

import json
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.recovery.test_group_training import weights
from tests.integration.gloo.recovery.test_regroup import holding, stopped_at

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Restore
from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization
from disttrain_runtime.checkpoint.structure import collect_tensors
from disttrain_runtime.distributed.buffer_pool import Pool
from disttrain_runtime.strategies.sync.parameter_server.push_pull import Parts
from disttrain_runtime.strategies.sync.parameter_server.server import ShardServer
from disttrain_runtime.strategies.sync.parameter_server.synchronizer import MEETING
from support.cases import more
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks, checkpoint_digests
from support.scenarios.strategies import (
    JoinGroup,
    RankTrainer,
    build_deterministic_task,
    measure_bytes_per_step,
    run_each,
    stale,
    trained,
)

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

PLAIN = StrategyConfig()


def served(servers: int | None = None, staleness: int | None = None, **more: Any) -> StrategyConfig:
    method = Synchronization(method="parameterServer", servers=servers, max_staleness=staleness)
    return replace(PLAIN, synchronization=method, **more)


@pytest.mark.parametrize("world", [3, *more(2, 4)])
def test_synchronous_servers_train_what_one_rank_trains(world: int) -> None:
    """Whatever their number, with clipping over all parts, and parts of batches; the last batch of 44 has 4 for three ranks."""
    configs = {"one": served(1), "two": served(2), "all": served(), "parts": served(2, 0, accumulate=2)}
    clipped = {f"clipped {n}": served(n, max_grad_norm=0.2) for n in (1, world)}
    steps = 2 * MEETING
    alone = run_on_ranks(
        1, run_each, {"plain": PLAIN, "clipped": replace(PLAIN, max_grad_norm=0.2)}, trained, {}, steps
    )[0]
    for found in run_on_ranks(world, run_each, configs | clipped, trained, {}, steps):
        for name, several in found.items():
            one = alone["clipped" if "clipped" in name else "plain"]
            torch.testing.assert_close(torch.tensor(several), torch.tensor(one), rtol=2e-5, atol=2e-6)


def test_a_rank_that_is_alone_serves_itself() -> None:
    found = run_on_ranks(1, run_each, {"plain": PLAIN, "served": served()}, trained, {}, MEETING)[0]
    assert found["served"] == found["plain"]


@pytest.mark.more
def test_the_kernel_sends_the_bytes_of_the_formula() -> None:
    """Whatever the number of servers: 2 (W-1) · 4N in all per step, and at a meeting the momentum, (W-1) · 4N."""
    width, ranks = 16384, 3
    task = {"width": width, "batch_size": 8, "samples": 48, "steps": 2 * MEETING}
    parameters = 12 * width + width + 2 * width + 2
    formula = (ranks - 1) * 4 * parameters * (2 + 1 / MEETING)
    told = run_on_ranks(ranks, run_each, {"1": served(1), "3": served()}, measure_bytes_per_step, task, MEETING)
    for by_rank in zip(*(by_config.values() for by_config in told), strict=True):
        assert sum(by_rank) == pytest.approx(formula, rel=0.02)


@pytest.mark.more
def test_gradients_of_half_the_width_are_a_quarter_of_the_bytes_less_and_train_the_same_within_the_rounding() -> None:
    width = 16384
    task = {"width": width, "batch_size": 8, "samples": 48, "steps": 2 * MEETING}
    half = served(compression=Compression(method="bf16", error_feedback=False))
    sent = run_on_ranks(3, run_each, {"full": served(), "half": half}, measure_bytes_per_step, task, MEETING)
    saved = sum(by_rank["full"] - by_rank["half"] for by_rank in sent)
    assert saved == pytest.approx(2 * 2 * (12 + 1 + 2) * width, rel=0.02)
    for found in run_on_ranks(3, run_each, {"full": served(), "half": half}, trained, {}, MEETING):
        full, rounded = torch.tensor(found["full"]), torch.tensor(found["half"])
        assert not torch.equal(full, rounded)
        torch.testing.assert_close(rounded, full, rtol=4e-3, atol=4e-3)


@pytest.mark.more
def test_a_slow_rank_makes_the_others_train_with_older_parameters_and_never_older_than_the_bound() -> None:
    """All at their own pace, until the bound holds the quick ones; at the meeting all are together again."""
    for bound in (1, 3):
        told = run_on_ranks(3, stale, served(2, bound), MEETING)
        ages, finished = [t[0] for t in told], [t[1] for t in told]
        assert max(ages[0]) == bound and max(max(a) for a in ages) <= bound
        assert finished[0] == finished[1] == finished[2]
        assert told[0][2]["stalenessMax"] == bound and 0 < told[0][2]["stalenessMean"] <= bound


@pytest.mark.more
def test_synchronous_servers_never_use_old_parameters() -> None:
    assert all(set(ages) == {0} for ages, *_ in run_on_ranks(3, stale, served(2, 0), MEETING))


TASK = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=("--steps=24", "--norm=false"),
    checkpoint=CheckpointConfig(every_steps=100, asynchronous=False),
    strategy=served(2),
)


@pytest.mark.more
@pytest.mark.parametrize("victim", [0, 2, *more(1)])
def test_whoever_dies_a_server_too_the_group_goes_on_from_the_last_meeting_and_changes_no_bit(
    tmp_path: Path, victim: int
) -> None:
    """Ranks 0 and 1 are servers, 2 is not. The last meeting was after step 16."""
    ranks, _ = stopped_at(tmp_path, at=20, rank=victim, config=TASK)
    with ranks:
        ranks.kill(victim)
        holding(ranks, *({0, 1, 2} - {victim}))
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 3, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=MEETING, source="survivor")
    assert checkpoint_digests(tmp_path / "job", 24) == quiet_digests(tmp_path)


def quiet_digests(folder: Path) -> dict[str, str]:
    with Ranks(folder / "quiet-logs", TASK, 3, job_dir=folder / "quiet") as ranks:
        assert ranks.ended() == [0] * 3, ranks.output(0)
    return checkpoint_digests(folder / "quiet", 24)


@pytest.mark.more
def test_an_asynchronous_server_is_replaced_in_the_middle_of_a_leg(tmp_path: Path) -> None:
    config = replace(TASK, strategy=served(1, 2))
    ranks, _ = stopped_at(tmp_path, at=20, rank=0, config=config)
    with ranks:
        ranks.kill(0)
        holding(ranks, 1, 2)
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 3, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=MEETING, source="survivor")
    assert ranks.reports.progress.metrics["stalenessMax"] <= 2
    lines = map(json.loads, (tmp_path / "job" / "metrics.jsonl").read_text().splitlines())
    last = [line["training"] for line in lines if "training" in line][-1]
    assert set(last) == {"lr", "stalenessMean", "stalenessMax"}
    assert last["lr"] == pytest.approx(0), "the servers' cosine, not that of an optimizer that never steps"


@pytest.mark.more
def test_a_checkpoint_of_three_servers_goes_on_with_one(tmp_path: Path) -> None:
    def run(name: str, world: int, strategy: StrategyConfig) -> Ranks:
        args = ("--steps=24", "--norm=false", "--dropout=0", "--noise=0")
        config = replace(TASK, args=args, strategy=strategy, checkpoint=CheckpointConfig(every_steps=MEETING, asynchronous=False))  # fmt: skip
        with Ranks(tmp_path / f"{name}-logs", config, world, job_dir=tmp_path / name) as ranks:
            assert ranks.ended() == [0] * world, ranks.output(0)
            return ranks

    run("quiet", 1, PLAIN)
    run("job", 3, served())
    for file in (last := tmp_path / "job" / "checkpoints" / "step-00000024").iterdir():
        file.unlink()
    last.rmdir()
    told = run("job", 2, served(1)).reports
    assert told.restores[0].step == MEETING
    for name, value in weights(tmp_path, "quiet", 24).items():
        torch.testing.assert_close(weights(tmp_path, "job", 24)[name], value, rtol=2e-4, atol=2e-5)


def test_parts_are_whole_tensors_of_nearly_equal_size_and_no_server_goes_without() -> None:
    parts = Parts.of([100, 10, 60, 50, 1], 2)
    assert sorted(i for part in parts.indices for i in part) == [0, 1, 2, 3, 4]
    assert [sum([100, 10, 60, 50, 1][i] for i in part) for part in parts.indices] == [111, 110]
    assert Parts.of([5, 5], 7).count == 2


def test_a_server_has_memory_for_its_own_part_only_and_the_optimizer_sees_every_shape() -> None:
    """What an optimizer does may depend on a parameter's shape or place."""
    seen: list[tuple[int, ...]] = []
    task = build_deterministic_task()
    make = task.optimizer

    def spy(parameters: Any) -> torch.optim.Optimizer:
        held = list(parameters)
        seen.extend(tuple(p.shape) for p in held)
        return make(held)

    first, *others = task.model.parameters()
    server = ShardServer(replace(task, optimizer=spy), task.model, [first], None)
    server.load_state_dict({"model": task.model.state_dict(), **server.state_dict()})
    assert seen == [tuple(p.shape) for p in (first, *others)]
    before = first.detach().clone()
    for sign in (1.0, 3.0):
        server.add(torch.full((first.numel(),), sign))
    after = torch.empty(first.numel())
    server.update(2, lambda own: own, after)
    torch.testing.assert_close(after, before.reshape(-1) - 0.05 * 2.0)
    assert list(server.state_dict()["optimizer"]["state"]) == [0]


def test_a_row_is_used_again_when_its_last_user_is_done_with_it() -> None:
    pool = Pool()
    row = pool.take(4, torch.float32, users=2)
    place = row.values.data_ptr()
    row.done()
    assert pool.take(4, torch.float32).values.data_ptr() != place
    row.done()
    assert pool.take(4, torch.float64).values.data_ptr() != place
    assert pool.take(4, torch.float32).values.data_ptr() == place


def test_what_a_server_does_after_a_restore_does_not_reach_into_what_it_would_go_back_to() -> None:
    assert run_on_ranks(1, restored_and_updated, served()) == [True]


def restored_and_updated(join_group: JoinGroup, config: StrategyConfig) -> bool:
    run = RankTrainer(join_group, config, build_deterministic_task()).train(range(MEETING))
    strategy: Any = run.strategy
    strategy.load_state_dict(deepcopy(strategy.state_dict()))
    met, server = deepcopy(strategy.state_dict()), strategy._server
    count = sum(p.numel() for p in strategy.trained)
    server.add(torch.ones(count))
    server.update(1, lambda own: own, torch.empty(count))
    run.done()
    pairs = zip(collect_tensors(met), collect_tensors(strategy.state_dict()), strict=True)
    return all(torch.equal(before, after) for before, after in pairs)


NEARLY_ALL = {
    "topK": Compression(method="topK", ratio=1.0),
    "powerSGD": Compression(method="powerSGD", rank=16),
    "bf16": Compression(method="bf16"),
}


@pytest.mark.more
def test_gradients_that_say_nearly_all_train_the_same() -> None:
    """With error feedback; each server gets letters of its own part."""
    configs = {"full": served(2), **{name: served(2, compression=c) for name, c in NEARLY_ALL.items()}}
    found = run_on_ranks(3, run_each, configs, trained, {}, 2 * MEETING)[0]
    for name in NEARLY_ALL:
        near = 4e-3 if name == "bf16" else 1e-4
        torch.testing.assert_close(torch.tensor(found[name]), torch.tensor(found["full"]), rtol=near, atol=near)


@pytest.mark.more
@pytest.mark.parametrize("method", ["topK", *more("sign", "powerSGD")])
def test_what_was_left_to_send_at_the_last_meeting_is_sent_after_a_death(tmp_path: Path, method: str) -> None:
    """All but the dead rank's: and that one dies before it has left anything, as it has no samples."""
    config = replace(TASK, strategy=served(2, compression=Compression(method=method)))
    ranks, _ = stopped_at(tmp_path, at=20, rank=2, config=config)
    with ranks:
        ranks.kill(2)
        holding(ranks, 0, 1)
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 3, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=MEETING, source="survivor")


@pytest.mark.more
def test_letters_left_to_send_are_in_the_checkpoint(tmp_path: Path) -> None:
    config = replace(
        TASK,
        strategy=served(2, compression=Compression(method="topK", ratio=0.1)),
        checkpoint=CheckpointConfig(every_steps=MEETING, asynchronous=False),
    )
    with Ranks(tmp_path / "quiet-logs", config, 3, job_dir=tmp_path / "job") as ranks:
        assert ranks.ended() == [0] * 3, ranks.output(0)
    quiet = checkpoint_digests(tmp_path / "job", 24)
    for file in (last := tmp_path / "job" / "checkpoints" / "step-00000024").iterdir():
        file.unlink()
    last.rmdir()
    with Ranks(tmp_path / "logs", config, 3, job_dir=tmp_path / "job", incarnation=2) as ranks:
        assert ranks.ended() == [0] * 3, ranks.output(0)
    assert ranks.reports.restores[0].step == MEETING
    assert checkpoint_digests(tmp_path / "job", 24) == quiet


@pytest.mark.more
def test_with_loss_scaling_servers_train_what_all_reduce_trains() -> None:
    """In fp16, whose three digits are added up in another order; clipped by the true norm."""
    configs = {
        "servers": served(2, precision="fp16", max_grad_norm=0.2),
        "late": served(2, 1, precision="fp16", compression=Compression(method="topK", ratio=1.0)),
        "plain": replace(PLAIN, precision="fp16", max_grad_norm=0.2),
    }
    found = run_on_ranks(3, run_each, configs, trained, {}, 2 * MEETING)
    assert all(told == found[0] for told in found)
    torch.testing.assert_close(torch.tensor(found[0]["servers"]), torch.tensor(found[0]["plain"]), rtol=5e-3, atol=5e-3)


@pytest.mark.more
def test_a_step_that_overflows_on_one_rank_is_taken_by_no_server_and_at_a_meeting_all_scale_alike() -> None:
    for compression in (Compression(), Compression(method="sign")):
        told = run_on_ranks(3, one_overflows, served(2, precision="fp16", compression=compression))
        assert [same for same, _ in told] == [True] * 3
        (scale,) = {scale for _, scale in told}
        assert scale == 2.0**15, "half of what it was"


def one_overflows(join_group: JoinGroup, config: StrategyConfig) -> tuple[bool, float]:
    """In the first step of a leg, on the last rank. Whether the second one begins with the weights that the first one began with."""
    run = RankTrainer(join_group, config, build_deterministic_task()).train(range(MEETING))
    strategy: Any = run.strategy
    before, seen, passes = run.weights, [], strategy.backward

    def backward(batch: Any, share_of: float) -> torch.Tensor:
        seen.append(run.weights)
        mean: torch.Tensor = passes(batch, share_of)
        if len(seen) == 1 and run.group.rank == 2:
            strategy.trained[0].grad.fill_(torch.inf)
        return mean

    strategy.backward = backward
    run.train(range(MEETING, 2 * MEETING)).done()
    return torch.equal(seen[1], before) and not torch.equal(seen[2], before), strategy.precision.scale
