"""Replicas that train alone are killed, stopped, started anew: they go on from the last time they met."""

from __future__ import annotations

import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import RunConfig
from disttrain_contract.messages import GroupAborted, Restore
from disttrain_runtime.recovery.coordinator import MAX_SKIPPED_STEPS
from support.cases import chosen, more
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.local_sgd import SLOW_RING, STEPS, WORLD, config, run, with_pause

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

METHODS: dict[str, dict[str, Any]] = {
    "modelAveraging": {"every_steps": 4},
    "diLoCo": {"every_steps": 4, "fragments": 2},
    "roundRobin": {"every_steps": 2},
    "asyncRing": {"max_staleness": 2, "global_sync_every_steps": 4},
    "gossip": {"global_sync_every_steps": 4},
}
"""All of them meet after step 12."""


def of(method: str, *args: str, save: int = 100, **other: Any) -> RunConfig:
    """Deterministic: rounds of the ring come back when they are waited for, and not before."""
    chosen = config(method, *args, save=save, **(METHODS[method] | other))
    return replace(chosen, entrypoint=SLOW_RING) if method == "asyncRing" else chosen


def killed_at_13(folder: Path, chosen: RunConfig) -> Ranks:
    """One rank dies before step 13, the others hold."""
    door = StepGate(folder, 13)
    ranks = Ranks(folder / "logs", with_pause(chosen, folder, 13), WORLD, job_dir=folder / "job", regroups=True)
    door.arrive()
    ranks.kill(1)
    holding = {0, 2}
    while holding:
        holding -= {rank for rank, _, body in ranks.reports.messages if isinstance(body, GroupAborted)}
        if holding:
            ranks.wait_for(lambda _, body: isinstance(body, GroupAborted))
    return ranks


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("method", "other"),
    [("modelAveraging", {}), ("asyncRing", {}), *more(("diLoCo", {"fragments": 1}), ("gossip", {}))],
)
def test_a_killed_rank_costs_no_bit_if_it_has_nothing_of_its_own(
    tmp_path: Path, method: str, other: dict[str, Any]
) -> None:
    """With plain SGD only modelAveraging would have had moments, and those it averages: there AdamW is as good."""
    chosen = of(method, "--optimizer=adamw" if method == "modelAveraging" else "--optimizer=sgd", **other)
    run(tmp_path, "quiet", chosen)
    with killed_at_13(tmp_path, chosen) as ranks:
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=12, source="survivor")
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
@pytest.mark.parametrize("method", ["roundRobin", "diLoCo", "gossip"])
@pytest.mark.parametrize("world", [WORLD, *more(2)])
def test_what_only_the_dead_rank_had_is_lost_and_training_goes_on(tmp_path: Path, method: str, world: int) -> None:
    """With its place filled again, or without it: a turn passes, pairs are others."""
    with killed_at_13(tmp_path, of(method)) as ranks:
        if world < WORLD:
            ranks.kill(2)
        ranks.regroup(incarnation=2, world=world)
        assert ranks.ended()[:world] == [0] * world, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=12, source="survivor")
    assert ranks.reports.progress.metrics["accuracy"] > 0.6


@pytest.mark.more
@pytest.mark.parametrize("method", chosen(METHODS, "diLoCo", "asyncRing"))
def test_killed_and_restored_from_the_volume_equals_never_killed_bit_for_bit(tmp_path: Path, method: str) -> None:
    """Each rank's own moments, replica and counts are in the checkpoint."""
    chosen = of(method, save=4)
    run(tmp_path, "quiet", chosen)
    door = StepGate(tmp_path, 13)
    with Ranks(tmp_path / "logs", with_pause(chosen, tmp_path, 13), WORLD, job_dir=tmp_path / "job") as ranks:
        door.arrive()
        ranks.kill(1)
        ranks.ended()
    assert run(tmp_path, "job", chosen, incarnation=2).reports.restores[0].step == 12
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
@pytest.mark.parametrize("method", chosen(METHODS, "roundRobin", "gossip"))
def test_a_checkpoint_loads_into_another_world_size(tmp_path: Path, method: str) -> None:
    """Told to stop at 13: the group hears it at one of its next meetings, and two ranks go on, then four."""
    steps = (
        STEPS + MAX_SKIPPED_STEPS + 4
    )  # the question of step 14 may have been asked already, and the next one is for later
    chosen = replace(of(method), args=(f"--steps={steps}",))
    door = StepGate(tmp_path, 13)
    with Ranks(tmp_path / "logs", with_pause(chosen, tmp_path, 13), WORLD, job_dir=tmp_path / "job") as ranks:
        door.arrive()
        ranks.kill(1, signal.SIGTERM)
        door.open()
        assert ranks.ended() == [143] * WORLD
    met = ranks.reports.checkpoints[-1].step
    assert 13 < met < steps
    for incarnation, world, end in ((2, 2, steps), (3, 4, steps + 8)):
        longer = replace(chosen, args=(f"--steps={end}",))
        told = run(tmp_path, "job", longer, world=world, incarnation=incarnation).reports
        assert (told.restores[0].step, told.progress.step) == (met, end)
        assert told.progress.metrics["accuracy"] > 0.6
        met = end


@pytest.mark.more
def test_a_checkpoint_of_another_method_is_refused_where_it_lacks_something(tmp_path: Path) -> None:
    run(tmp_path, "job", config("allReduce"))
    with Ranks(tmp_path / "logs", of("diLoCo"), 2, job_dir=tmp_path / "job", incarnation=2) as ranks:
        assert 0 not in ranks.ended()
        assert ranks.reports.all_failed_with("in diLoCo")


def test_a_rank_that_trains_alone_hears_that_its_group_is_over(tmp_path: Path) -> None:
    """Nothing breaks between two meetings, and the next one may be far."""
    chosen = with_pause(config("modelAveraging", "--steps=3000", every_steps=3000), tmp_path, 5, rank=0)
    chosen = replace(chosen, args=tuple(a for a in chosen.args if a != f"--steps={STEPS}"))
    door = StepGate(tmp_path, 5)
    with Ranks(tmp_path / "logs", chosen, 2, job_dir=tmp_path / "job", regroups=True) as ranks:
        door.arrive()
        ranks.hold(incarnation=2)
        door.open()
        held = ranks.wait_for(lambda rank, body: rank == 0 and isinstance(body, GroupAborted))
        assert 6 <= held.failure.step < 3000
