"""What replicas that train alone exchange, compressed: as the formulas say, and exact through breaks and restores."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.strategies import test_async_ring, test_di_lo_co, test_gossip, test_round_robin
from tests.integration.gloo.strategies.test_local_recovery import killed_at_13

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization
from disttrain_runtime.strategies.compression import COMPRESSORS
from support.cases import more
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.local_sgd import SLOW_RING, STEPS, WORLD, config, run, weights, with_pause
from support.scenarios.strategies import measure_bytes_per_step, run_each, train_with_lagging_rank

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

METHODS = ["diLoCo", "roundRobin", "asyncRing"]
WIDTH, EVERY = 16384, 2
WIDE = {"width": WIDTH, "batch_size": 8, "samples": 48, "steps": 36}
"""More steps than are counted: in the end some send all that is left, as it is."""


def halved(run: RunConfig, method: str = "bf16") -> RunConfig:
    return replace(run, strategy=replace(run.strategy, compression=Compression(method=method, error_feedback=False)))


@pytest.mark.more
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(("half", "tolerance"), [("bf16", 4e-3), *more(("fp16", 1e-3))])
def test_the_model_becomes_nearly_what_it_is_without(tmp_path: Path, method: str, half: str, tolerance: float) -> None:
    """Every few steps a change is rounded, and never the model: that is as far as the two drift apart."""
    plain = config(method, every_steps=4)
    if method == "asyncRing":  # or the clock would decide when news arrives
        plain = replace(plain, entrypoint=SLOW_RING)
    run(tmp_path, "full", plain)
    run(tmp_path, "half", halved(plain, half))
    full, rounded = weights(tmp_path, "full"), weights(tmp_path, "half")
    assert not torch.equal(full, rounded)
    torch.testing.assert_close(rounded, full, rtol=tolerance, atol=tolerance)


@pytest.mark.more
def test_half_the_bytes_travel() -> None:
    def of(method: str, **more: Any) -> StrategyConfig:
        meeting = (
            {"global_sync_every_steps": 12} if method == "asyncRing" else {}
        )  # or some would still be on their way
        return StrategyConfig(synchronization=Synchronization(method=method, every_steps=EVERY, **meeting), **more)

    half = Compression(method="bf16", error_feedback=False)
    configs = {(m, c.method): of(m, compression=c) for m in METHODS for c in (Compression(), half)}
    told = run_on_ranks(3, run_each, configs, measure_bytes_per_step, WIDE, 12)
    for method in METHODS:
        full, less = (sum(by_rank[method, c] for by_rank in told) for c in ("none", "bf16"))
        assert less / full == pytest.approx(0.5, rel=0.03), method


RATIO = 0.1


def largest(change: torch.Tensor) -> torch.Tensor:
    """A tenth of the values."""
    kept = change.abs().topk(max(1, math.ceil(RATIO * change.numel()))).indices
    return torch.zeros_like(change).index_copy_(0, kept, change[kept])


@pytest.mark.more
@pytest.mark.parametrize("parts", [2, *more(1)])
def test_the_largest_changes_travel_and_the_rest_is_told_later(tmp_path: Path, parts: int) -> None:
    """With diLoCo; fragments have their own turns, and their own residuals."""
    chosen = sparse(config("diLoCo", every_steps=4, fragments=parts))
    run(tmp_path, "job", chosen)
    formula = test_di_lo_co.expected(3, 4, parts, 0.7, 0.9, told=largest)
    torch.testing.assert_close(weights(tmp_path, "job"), formula, rtol=1e-3, atol=1e-4)


@pytest.mark.more
def test_in_its_turn_a_rank_tells_the_largest_changes_and_keeps_the_rest(tmp_path: Path) -> None:
    """Samples differ from rank to rank, and so do weights."""
    run(tmp_path, "job", sparse(config("roundRobin", every_steps=2)))
    formula = test_round_robin.expected(3, 2, told=largest)
    torch.testing.assert_close(weights(tmp_path, "job"), formula, rtol=1e-3, atol=1e-4)


@pytest.mark.more
@pytest.mark.parametrize("every", [1, *more(2)])
def test_the_largest_changes_go_round_the_ring_and_the_rest_does_before_a_meeting(tmp_path: Path, every: int) -> None:
    """The last batch of an epoch has 2 samples, so one of three ranks has none to tell of."""
    chosen = sparse(config("asyncRing", every_steps=every, max_staleness=3, global_sync_every_steps=8))
    run(tmp_path, "job", replace(chosen, entrypoint=SLOW_RING))
    formula = test_async_ring.expected(3, every, 3, 8, told=largest)
    torch.testing.assert_close(weights(tmp_path, "job"), formula, rtol=1e-3, atol=1e-4)


def test_models_are_averaged_by_their_largest_changes(tmp_path: Path) -> None:
    """That is diLoCo with an outer step of 1 and no momentum, as often as modelAveraging meets: every 8 steps."""
    run(tmp_path, "job", sparse(config("modelAveraging")))
    formula = test_di_lo_co.expected(3, 8, 1, 1.0, 0.0, told=largest)
    torch.testing.assert_close(weights(tmp_path, "job"), formula, rtol=1e-3, atol=1e-4)


@pytest.mark.more
def test_in_gossip_a_rank_gives_away_just_what_its_letter_says(tmp_path: Path) -> None:
    run(tmp_path, "job", sparse(config("gossip", global_sync_every_steps=6)))
    torch.testing.assert_close(weights(tmp_path, "job"), test_gossip.expected(3, 6, largest), rtol=1e-3, atol=1e-4)


@pytest.mark.more
def test_compressed_gossip_goes_on_from_its_last_meeting_with_the_same_bits(tmp_path: Path) -> None:
    """Plain SGD, so that the dead rank had nothing of its own. Survivor and successor must know where all have met."""
    chosen = sparse(config("gossip", "--optimizer=sgd", global_sync_every_steps=4))
    run(tmp_path, "quiet", chosen)
    with killed_at_13(tmp_path, chosen) as ranks:
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * WORLD, ranks.output(0)
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


NEARLY_ALL: dict[str, dict[str, Any]] = {"powerSGD": {"rank": 24}, "topK": {"ratio": 1.0}, "bf16": {}, "fp16": {}}


@pytest.mark.more
@pytest.mark.parametrize("method", ["roundRobin", "asyncRing", *more("gossip")])
def test_with_the_rest_kept_what_says_nearly_all_trains_the_same(tmp_path: Path, method: str) -> None:
    plain = config(method, every_steps=4)
    plain = replace(plain, entrypoint=SLOW_RING) if method == "asyncRing" else plain
    run(tmp_path, "full", plain)
    for name, how in NEARLY_ALL.items():
        chosen = replace(plain, strategy=replace(plain.strategy, compression=Compression(method=name, **how)))
        run(tmp_path, name, chosen)
        near = 4e-3 if name in ("bf16", "fp16") else 1e-4
        torch.testing.assert_close(weights(tmp_path, name), weights(tmp_path, "full"), rtol=near, atol=near)


@pytest.mark.parametrize("method", ["sign", *more("powerSGD")])
def test_a_turn_that_was_missed_is_made_up_for(tmp_path: Path, method: str) -> None:
    """Rank 1 dies between two meetings: nothing but its own untold steps is lost, and training goes on as well."""
    chosen = config("roundRobin", every_steps=2)
    chosen = replace(chosen, strategy=replace(chosen.strategy, compression=Compression(method=method)))
    with killed_at_13(tmp_path, chosen) as ranks:
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.restores[-1].step == 12
    assert ranks.reports.progress.metrics["accuracy"] > 0.6


def sparse(run: RunConfig) -> RunConfig:
    return replace(run, strategy=replace(run.strategy, compression=Compression(method="topK", ratio=RATIO)))


@pytest.mark.more
def test_what_was_not_told_yet_is_in_the_checkpoint(tmp_path: Path) -> None:
    chosen = sparse(config("diLoCo", save=4, every_steps=4, fragments=2))
    run(tmp_path, "quiet", chosen)
    door = StepGate(tmp_path, 13)
    with Ranks(tmp_path / "logs", with_pause(chosen, tmp_path, 13), WORLD, job_dir=tmp_path / "job") as ranks:
        door.arrive()
        ranks.kill(1)
        ranks.ended()
    assert run(tmp_path, "job", chosen, incarnation=2).reports.restores[0].step == 12
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
def test_a_rank_that_missed_the_end_of_an_exchange_remembers_what_it_has_told() -> None:
    """All others had its message, or they would not have got so far. Step 5 ends with an exchange."""
    rare = Synchronization(method="diLoCo", every_steps=2)
    configs = {m: StrategyConfig(synchronization=rare, compression=Compression(method=m)) for m in sorted(COMPRESSORS)}
    for found in run_on_ranks(3, run_each, configs, train_with_lagging_rank, 5, 12, "outer_step"):
        for method, (quiet, behind) in found.items():
            assert behind == quiet, method
