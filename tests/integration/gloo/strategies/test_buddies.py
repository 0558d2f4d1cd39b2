"""A rank of a split model dies, and its part is in somebody's memory: nobody needs the volume, and nobody can tell from the result."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.strategies.test_pipeline import STEPS, TASK, piped, run, state

from disttrain_contract.env import EvaluationConfig, RunConfig
from disttrain_contract.messages import GroupAborted, RankEvent
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from support.cases import more
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.parallel import BROKEN, broken_off_before_its_update, some_copy

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

SPLIT = replace(
    TASK, args=(*TASK.args, "--dropout=0.2", "--planned=true"), buddy_every_steps=3, evaluation=EvaluationConfig()
)
"""Copies of steps 1, 3, 5 (with the checkpoint) and 6; the loss is asked for once in a step where there are no microbatches."""


def cut(**how: object) -> RunConfig:
    return replace(SPLIT, strategy=replace(SPLIT.strategy, parallelism=Parallelism(**how)))  # type: ignore[arg-type]


def stopped(
    folder: Path, config: RunConfig, world: int, call: int, *later: int, **more: object
) -> tuple[Ranks, StepGate]:
    """The group with 8 finished steps, at this call of the loss on the rank that has it; copies that were begun have arrived.

    That is the last one, but the first one in zeroBubble's V. The first call has number -1; a microbatch without samples makes none.
    It stops at `later` calls, too.
    """
    door = StepGate(folder, call)
    rank = 0 if config.strategy.parallelism.schedule == "zeroBubble" else world - 1
    config = replace(config, args=(*config.args, f"--doors={folder}", f"--at={[call, *later]}", f"--rank={rank}"))
    ranks = Ranks(folder / "logs", config, world, job_dir=folder / "job", regroups=True, **more)  # type: ignore[arg-type]
    door.arrive()
    time.sleep(1)
    return ranks, door


def went_on(ranks: Ranks) -> list[tuple[int, str]]:
    return [(r.step, r.source) for r in ranks.reports.restores]


def holding(ranks: Ranks, *who: int) -> None:
    waiting = set(who)
    while waiting - {rank for rank, event, _ in ranks.reports.messages if event is RankEvent.GROUP_ABORTED}:
        ranks.wait_for(lambda rank, body: isinstance(body, GroupAborted))


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("how", "world", "victim", "call"),
    [
        ({"shard": "full"}, 3, 1, 7),
        ({"tensor": 2}, 2, 1, 7),
        ({"stages": 2, "microbatches": 4}, 2, 0, 8 * 4),
        *more(
            ({"shard": "full"}, 3, 0, 7),
            ({"shard": "full", "tensor": 2}, 4, 2, 7),
            ({"stages": 2, "microbatches": 4, "schedule": "gpipe"}, 2, 0, 8 * 4),
            ({"stages": 2, "microbatches": 4, "schedule": "interleaved1f1b"}, 2, 0, 8 * 4),
            ({"stages": 2, "microbatches": 4, "schedule": "zeroBubble"}, 2, 1, 8 * 4),
            ({"stages": 2, "tensor": 2, "microbatches": 4}, 4, 2, 8 * 4),
            ({"stages": 2, "shard": "full", "microbatches": 4}, 4, 2, 7 * 4),
        ),
    ],
    ids=str,
)
def test_all_go_back_to_the_last_copies_and_no_bit_is_lost(
    tmp_path: Path, how: dict[str, object], world: int, victim: int, call: int
) -> None:
    config = cut(**how)
    run(tmp_path, "quiet", config, world)
    ranks, door = stopped(tmp_path, config, world, call)
    with ranks:
        others = [r for r in range(world) if r != victim]
        pids = [ranks.processes[r].pid for r in others]
        ranks.kill(victim)
        door.open()
        holding(ranks, *others)
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * world, "\n".join(ranks.output(r) for r in range(world))
        assert [ranks.processes[r].pid for r in others] == pids
    assert went_on(ranks) == [(0, "none"), (6, "buddy")]
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
@pytest.mark.parametrize(("elastic", "held", "goes_on"), [(False, [7, 8], 6), (True, [7, 7], 7)])
def test_stages_without_replicas_wait_for_each_other_only_if_their_group_may_grow(
    tmp_path: Path, elastic: bool, held: list[int], goes_on: int
) -> None:
    """A step apart they go back to the copies, which are of the very steps that were asked for, though short steps ask seldom."""
    unclipped = StrategyConfig(parallelism=Parallelism(stages=2, microbatches=4))  # a norm is of all stages
    config = replace(SPLIT, entrypoint="support.tasks.interrupted:staged", args=(), strategy=unclipped, elastic=elastic)
    run(tmp_path, "quiet", config, 2)
    config = replace(config, args=("--at=7",))
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job", regroups=True) as ranks:
        holding(ranks, 0, 1)
        assert [ranks.reports.of(GroupAborted, rank)[0].failure.step for rank in (0, 1)] == held
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0, 0], ranks.output(0)
    assert [step for step, _ in went_on(ranks)] == [0, goes_on]
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
def test_a_part_that_a_replica_holds_costs_no_step(tmp_path: Path) -> None:
    """Cut inside a worker, whole between workers: a rank of the other worker has the dead one's part, as it was a moment ago."""
    config, env = cut(shard="hybrid"), {"LOCAL_WORLD_SIZE": "2"}
    run(tmp_path, "quiet", config, 4, env=env)
    ranks, door = stopped(tmp_path, config, 4, 7, env=env)
    with ranks:
        for victim in (2, 3):
            ranks.kill(victim)
        door.open()
        holding(ranks, 0, 1)
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 4, ranks.output(0)
    assert went_on(ranks) == [(0, "none"), (8, "survivor")]
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
@pytest.mark.parametrize(
    ("how", "world", "victim", "steps", "source"),
    [({"tensor": 2}, 8, 2, (7, 8), "survivor"), *more(({"shard": "hybrid"}, 8, 2, (7, 8), "survivor"), ({"shard": "hybrid"}, 4, 1, (6,), "buddy"))],
    ids=str,
)  # fmt: skip
def test_a_death_in_a_grid_of_three_axes_costs_no_bit(
    tmp_path: Path, how: dict[str, object], world: int, victim: int, steps: tuple[int, ...], source: str
) -> None:
    """Two stages of two ranks each. With a second replica of them, that one has the dead rank's part."""
    config, env = cut(stages=2, microbatches=2, **how), {"LOCAL_WORLD_SIZE": "2"}
    run(tmp_path, "quiet", config, world, env=env)
    ranks, door = stopped(tmp_path, config, world, 7 * 2 - 1, env=env)
    with ranks:
        ranks.kill(victim)
        door.open()
        holding(ranks, *(r for r in range(world) if r != victim))
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * world, "\n".join(ranks.output(r) for r in range(world))
    assert went_on(ranks)[-1] in [(step, source) for step in steps]
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
def test_a_replica_fewer_is_no_reason_to_go_back_either(tmp_path: Path) -> None:
    """Two replicas of a pipeline become one."""
    config = piped(2, config=SPLIT)
    ranks, door = stopped(tmp_path, config, 4, 7 * 4)
    with ranks:
        for victim in (2, 3):
            ranks.kill(victim)
        door.open()
        holding(ranks, 0, 1)
        ranks.regroup(incarnation=2, world=2)
        assert ranks.ended()[:2] == [0, 0], ranks.output(0)
    assert went_on(ranks) == [(0, "none"), (8, "survivor")]


@pytest.mark.more
def test_ranks_that_move_up_trade_their_parts(tmp_path: Path) -> None:
    """The first of four dies, and the next two are ranks 0 and 1 now: each had the part that the other is to have."""
    config = piped(
        2, config=replace(SPLIT, args=TASK.args)
    )  # without dropout, which another number of replicas draws differently
    run(tmp_path, "quiet", config, 2)
    ranks, door = stopped(tmp_path, config, 4, 7 * 4)
    with ranks:
        ranks.kill(0)
        door.open()
        holding(ranks, 1, 2, 3)
        ranks.regroup(incarnation=2, members=(1, 2))
        ranks.kill(3)
        assert ranks.ended()[1:3] == [0, 0], ranks.output(1)
    assert went_on(ranks)[1] == (8, "survivor")
    for name, value in state(tmp_path, "quiet").items():
        torch.testing.assert_close(state(tmp_path, "job")[name], value, rtol=5e-4, atol=5e-5)


@pytest.mark.more
def test_ranks_that_share_layers_move_up_and_back_again(tmp_path: Path) -> None:
    """One replica of two is lost and comes back behind the other one, whose ranks have lived through it all in other places."""
    ranks, door = stopped(tmp_path, cut(tensor=2), 4, 7)
    with ranks:
        for victim in (0, 1):
            ranks.kill(victim)
        door.open()
        holding(ranks, 2, 3)
        ranks.regroup(incarnation=2, members=(2, 3))
        ranks.wait_for(lambda _, body: getattr(body, "source", "") == "survivor")
        ranks.regroup(incarnation=3, members=(2, 3, 0, 1))
        assert ranks.ended() == [0] * 4, ranks.output(2)
    assert [source for _, source in went_on(ranks)] == ["none", "survivor", "survivor"]


@pytest.mark.more
def test_copies_of_another_cut_are_of_no_use(tmp_path: Path) -> None:
    """Three parts do not become two."""
    ranks, door = stopped(tmp_path, cut(shard="full"), 3, 7)
    with ranks:
        ranks.kill(2)
        door.open()
        holding(ranks, 0, 1)
        ranks.regroup(incarnation=2, world=2)
        assert ranks.ended()[:2] == [0, 0], ranks.output(0)
    assert went_on(ranks) == [(0, "none"), (5, "volume")]


@pytest.mark.more
def test_a_rank_and_its_buddy_die_together(tmp_path: Path) -> None:
    """Its copy is gone with it: the volume is left."""
    config = cut(shard="full")
    run(tmp_path, "quiet", config, 3)
    ranks, door = stopped(tmp_path, config, 3, 7)
    with ranks:
        for victim in (0, 1):
            ranks.kill(victim)
        door.open()
        holding(ranks, 2)
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 3, ranks.output(2)
    assert went_on(ranks) == [(0, "none"), (5, "volume")]
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
def test_a_second_death_before_new_copies_are_made(tmp_path: Path) -> None:
    """The replacement dies as soon as it has its part: its buddy still has the copy."""
    config = cut(shard="full")
    run(tmp_path, "quiet", config, 3)
    again = StepGate(tmp_path, 8)
    ranks, door = stopped(tmp_path, config, 3, 7, 8)
    with ranks:
        ranks.kill(1)
        door.open()
        holding(ranks, 0, 2)
        ranks.regroup(incarnation=2)
        ranks.wait_for(lambda _, body: getattr(body, "source", "") == "buddy")
        with again:  # rank 2 is in the first step since then: no new copies
            ranks.kill(1)
        ranks.regroup(incarnation=3)
        assert ranks.ended() == [0] * 3, ranks.output(0)
    assert went_on(ranks)[0:2] == [(0, "none"), (6, "buddy")]
    assert {source for _, source in went_on(ranks)[1:]} <= {"buddy", "survivor"}
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


ALONE = Synchronization(method="modelAveraging", every_steps=3)


@pytest.mark.more
@pytest.mark.parametrize(
    ("victims", "synchronization", "before"),
    [
        ((0, 1), Synchronization(), BROKEN),
        ((2,), Synchronization(), BROKEN),
        ((0, 1), ALONE, 3),
        *more(((0,), Synchronization(), BROKEN), ((1,), Synchronization(), BROKEN), ((2,), ALONE, 3)),
    ],
    ids=str,
)
def test_a_rank_that_is_broken_off_before_its_update_makes_it_when_others_have(
    victims: tuple[int, ...], synchronization: Synchronization, before: int
) -> None:
    """All of them had what it takes, or nobody would have got so far: no step is lost, no bit differs. Also where replicas come together
    in that step only."""
    for went_on, weights, quiet in run_on_ranks(4, broken_off_before_its_update, victims, synchronization, before):
        assert went_on == (BROKEN + 1, "survivor")
        assert weights == quiet


def test_pods_that_differ_in_how_often_they_copy_make_no_copies() -> None:
    """`buddyEverySteps` was set to 0 between the making of the two."""
    assert run_on_ranks(2, some_copy) == [False, False]
