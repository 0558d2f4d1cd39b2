"""Replicas of several ranks that train alone: what whole models on single ranks train, and nobody is further than the last meeting."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.strategies import test_di_lo_co
from tests.integration.gloo.strategies.test_buddies import SPLIT, holding, stopped, went_on
from tests.integration.gloo.strategies.test_pipeline import STEPS, run

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig, Synchronization
from support.cases import more
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.local_sgd import config, weights, with_pause
from support.scenarios.meshes import STEPS as MESH_STEPS
from support.scenarios.meshes import MeshCase, ReferenceTrainer, shared_by_neighbours, trained, trained_with_slow_ring
from support.scenarios.strategies import measure_bytes_per_step, run_each

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

CUTS = {
    "tensor": Parallelism(tensor=2),
    "pipeline": Parallelism(stages=2, microbatches=4, split=("2",)),
    "shard": Parallelism(shard="hybrid"),
}
METHODS = {
    "modelAveraging": Synchronization(method="modelAveraging", every_steps=3, synchronous_steps=1),
    "diLoCo": Synchronization(method="diLoCo", every_steps=3),
    "fragments": Synchronization(method="diLoCo", every_steps=6, fragments=2),
    "gossip": Synchronization(method="gossip", every_steps=1, global_sync_every_steps=6),
    "asyncRing": Synchronization(method="asyncRing", every_steps=1, max_staleness=2, global_sync_every_steps=6),
}
TURNS = {"roundRobin": Synchronization(method="roundRobin", every_steps=3)}
"""Replicas of several ranks come together more often than single ones: another training."""

TWO = {"LOCAL_WORLD_SIZE": "2"}
UNEVEN = 33, 16
"""Samples, and how many in a batch: the last one of an epoch has one, and leaves a replica none."""


def way(cut: str, method: str, **more: object) -> MeshCase:
    strategy = StrategyConfig(parallelism=CUTS[cut], synchronization=(METHODS | TURNS)[method], **more)  # type: ignore[arg-type]
    return MeshCase(4, strategy, *UNEVEN, per_worker=2)


@pytest.mark.more
@pytest.mark.parametrize("method", METHODS)
def test_two_replicas_of_two_ranks_train_what_two_ranks_train(method: str) -> None:
    """Each with a whole model. Seven steps, which meet after 3, 6 and 7, and move weights by some 0.05. Where a gradient is next to nothing, Adam
    makes a step of what rounding leaves."""
    whole = MeshCase(2, StrategyConfig(synchronization=METHODS[method], max_grad_norm=0.5), *UNEVEN)
    expected, _ = run_on_ranks(2, trained_with_slow_ring, whole)
    found, *_ = run_on_ranks(
        4, run_each, {cut: way(cut, method, max_grad_norm=0.5) for cut in CUTS}, trained_with_slow_ring
    )
    for cut in CUTS:
        for name, value in expected.items():
            torch.testing.assert_close(
                torch.tensor(found[cut][name]),
                torch.tensor(value),
                rtol=5e-4,
                atol=5e-4,
                msg=lambda m, c=cut: f"{c}: {m}",
            )


@pytest.mark.more
def test_in_turns_each_replica_tells_what_it_has_learnt_and_in_the_last_one_all_do() -> None:
    """Every second step, three replicas: the first, the second, then all; and all at the end."""
    turns = Synchronization(method="roundRobin", every_steps=2)
    chosen = MeshCase(6, StrategyConfig(parallelism=CUTS["tensor"], synchronization=turns), *UNEVEN)
    found, *_ = run_on_ranks(6, trained, chosen)
    for name, value in in_turns(chosen, replicas=3, every=2).items():
        torch.testing.assert_close(torch.tensor(found[name]), value, rtol=5e-4, atol=5e-4)


def in_turns(way: MeshCase, replicas: int, every: int) -> dict[str, torch.Tensor]:
    """The formula, plainly: x_r = c + what r has learnt since its last turn, and c ← c + w_r (x_r - c) in its turn."""
    group = [ReferenceTrainer(way, r, replicas) for r in range(replicas)]
    common, untold = group[0].values(), [0] * replicas
    total = [0] * replicas
    for step in range(MESH_STEPS):
        for r, one in enumerate(group):
            own, all_ = one.step(step)
            untold[r], total[r] = untold[r] + own, total[r] + all_
        turn, rest = divmod(step + 1, every)
        everybody = step + 1 == MESH_STEPS or (not rest and turn % replicas == 0)
        tellers = range(replicas) if everybody else [] if rest else [(turn - 1) % replicas]
        change = sum((untold[r] / total[r] * (group[r].values() - common) for r in tellers), torch.zeros_like(common))
        for r, one in enumerate(group):
            one.put(common + change if r in tellers else one.values() + change)
        common = common + change
        for r in tellers:
            untold[r] = total[r] = 0
    return group[0].named()


@pytest.mark.more
@pytest.mark.parametrize(("cut", "call"), [("tensor", 7), ("shard", 7), *more(("pipeline", 7 * 4))])
def test_a_death_between_two_meetings_costs_no_bit(tmp_path: Path, cut: str, call: int) -> None:
    """All go back to step 6, and the replica that has lost a rank is whole again. The loss is asked for once in a step, or in each microbatch
    that has samples."""
    chosen = replace(SPLIT, strategy=way(cut, "modelAveraging").config)
    run(tmp_path, "quiet", chosen, 4, env=TWO)
    loses_a_rank_and_goes_on(tmp_path, chosen, call)
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
@pytest.mark.parametrize(
    ("cut", "method"), [("tensor", "gossip"), ("shard", "asyncRing"), *more(("pipeline", "roundRobin"))]
)
def test_what_was_under_way_between_replicas_ends_with_their_group(tmp_path: Path, cut: str, method: str) -> None:
    """Half a pair, a round, a turn: nothing of it counts, and all go on from their last meeting."""
    chosen = replace(SPLIT, strategy=way(cut, method).config)
    loses_a_rank_and_goes_on(tmp_path, chosen, 7 * 4 if cut == "pipeline" else 7)


@pytest.mark.more
def test_a_replica_that_loses_a_rank_begins_at_the_common_model_and_the_other_one_loses_nothing(tmp_path: Path) -> None:
    """As single ranks do. The fragment that is not due after step 12 was exchanged after step 10. Plain SGD: moments would not be lost."""
    chosen = config("diLoCo", "--optimizer=sgd", every_steps=4, fragments=2)
    chosen = replace(chosen, strategy=replace(chosen.strategy, parallelism=CUTS["tensor"]))
    loses_a_rank_and_goes_on(tmp_path, chosen, 12, step=12)
    formula = test_di_lo_co.expected(2, 4, 2, 0.7, 0.9, died=12, of=0, optimizer="sgd")
    torch.testing.assert_close(weights(tmp_path, "job"), formula, rtol=1e-4, atol=2e-5)


def loses_a_rank_and_goes_on(folder: Path, chosen: RunConfig, call: int, step: int = 6) -> None:
    """From this step."""
    ranks, door = stopped(folder, chosen, 4, call, env=TWO)
    with ranks:
        ranks.kill(1)
        door.open()
        holding(ranks, 0, 2, 3)
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 4, ranks.output(0)
    assert went_on(ranks) == [(0, "none"), (step, "survivor")]


@pytest.mark.more
@pytest.mark.parametrize("fragments", [1, *more(2)])
def test_di_lo_co_goes_on_from_the_volume_with_its_outer_momentum(tmp_path: Path, fragments: int) -> None:
    """And with what each replica has not told. Plain SGD inside, which has no moments: then no bit differs."""
    chosen = config("diLoCo", "--optimizer=sgd", save=4, every_steps=4, fragments=fragments)
    chosen = replace(chosen, strategy=replace(chosen.strategy, parallelism=CUTS["tensor"]))
    run(tmp_path, "quiet", chosen, 4)
    door = StepGate(tmp_path, 13)
    with Ranks(tmp_path / "logs", with_pause(chosen, tmp_path, 13), 4, job_dir=tmp_path / "job") as ranks:
        door.arrive()
        ranks.kill(1)
        ranks.ended()
    assert run(tmp_path, "job", chosen, 4, incarnation=2).reports.restores[0].step == 12
    assert checkpoint_digests(tmp_path / "job", 22) == checkpoint_digests(tmp_path / "quiet", 22)


@pytest.mark.more
@pytest.mark.parametrize(
    ("cut", "method"),
    [("shard", "diLoCo"), *more(("tensor", "diLoCo"), ("pipeline", "diLoCo"), ("tensor", "fragments"))],
)
def test_compressed_changes_that_say_nearly_all_train_the_same(cut: str, method: str) -> None:
    """With error feedback, each part by itself."""
    how = {
        "full": Compression(),
        "topK": Compression(method="topK", ratio=1.0),
        "powerSGD": Compression(method="powerSGD", rank=24),
        "bf16": Compression(method="bf16"),
    }
    found, *_ = run_on_ranks(
        4, run_each, {name: replace(way(cut, method, compression=c), rounded=True) for name, c in how.items()}, trained
    )
    for name, model in found.items():
        near = 4e-3 if name == "bf16" else 5e-4
        for weight, value in model.items():
            torch.testing.assert_close(
                torch.tensor(value),
                torch.tensor(found["full"][weight]),
                rtol=near,
                atol=near,
                msg=lambda m, n=name: f"{n}: {m}",
            )


@pytest.mark.more
@pytest.mark.parametrize("cut", ["pipeline", *more("tensor", "shard")])
def test_compressed_averaging_of_a_cut_model_trains_what_that_of_whole_ones_trains(cut: str) -> None:
    """Changes are averaged, moments stay at home; the first step is synchronous."""
    every = Compression(method="topK", ratio=1.0)
    whole = MeshCase(2, StrategyConfig(synchronization=METHODS["modelAveraging"], compression=every), *UNEVEN)
    expected, _ = run_on_ranks(2, trained, whole)
    found, *_ = run_on_ranks(4, trained, way(cut, "modelAveraging", compression=every))
    torch.testing.assert_close(row_of(found), row_of(expected), rtol=5e-4, atol=5e-4)


def row_of(model: dict[str, object]) -> torch.Tensor:
    return torch.cat([torch.tensor(value).flatten() for value in model.values()])


@pytest.mark.more
@pytest.mark.parametrize("method", ["allReduce", *more("diLoCo", "gossip")])
def test_two_pipelines_of_workers_train_what_two_ranks_train(method: str) -> None:
    """`shard: hybrid`: each stage is cut over two ranks. What goes from one pipeline to the other is compressed, and loses nothing."""
    every, chosen = Compression(method="topK", ratio=1.0), METHODS.get(method, Synchronization())
    whole = StrategyConfig(synchronization=chosen, compression=every, max_grad_norm=0.5)
    expected, _ = run_on_ranks(2, trained, MeshCase(2, whole, 24, 8))
    cut = replace(whole, parallelism=replace(CUTS["pipeline"], shard="hybrid", microbatches=2))
    found, *_ = run_on_ranks(8, trained, MeshCase(8, cut, 24, 8, per_worker=2))
    torch.testing.assert_close(row_of(found), row_of(expected), rtol=5e-4, atol=5e-4)


@pytest.mark.more
@pytest.mark.parametrize("method", ["asyncRing", "gossip", *more("roundRobin")])
@pytest.mark.parametrize("cut", ["tensor", *more("shard", "pipeline")])
def test_compressed_progress_that_says_nearly_all_trains_the_same(cut: str, method: str) -> None:
    """Between two meetings. At a meeting all is told that was left out."""
    how = {
        "full": Compression(),
        "topK": Compression(method="topK", ratio=1.0),
        "part": Compression(method="topK", ratio=0.2),
        "whole": Compression(method="powerSGD", rank=24),
        "powerSGD": Compression(method="powerSGD", rank=1),
        "bf16": Compression(method="bf16"),
    }
    even = {
        "samples": 24,
        "batch_size": 8,
        "rounded": True,
    }  # a replica without samples says nothing, and would keep its momentum's steps
    ways = {name: replace(way(cut, method, compression=c), **even) for name, c in how.items()}
    found, *_ = run_on_ranks(4, run_each, ways, trained_with_slow_ring)
    expected = torch.cat([torch.tensor(v).flatten() for v in found.pop("full").values()])
    away = {
        name: float((torch.cat([torch.tensor(v).flatten() for v in w.values()]) - expected).abs().max())
        for name, w in found.items()
    }
    assert max(away["topK"], away["whole"]) < 5e-4
    assert away["bf16"] < 4e-3
    assert all(10 * away["topK"] < away[name] < 0.1 for name in ("part", "powerSGD"))


@pytest.mark.more
@pytest.mark.parametrize("compression", [Compression(), Compression(method="topK", ratio=0.2)])
def test_the_ranks_of_a_replica_take_a_round_in_together(compression: Compression) -> None:
    """Though each of them hears of it at another time: else what both hold of the model would not stay alike."""
    found = run_on_ranks(4, shared_by_neighbours, way("tensor", "asyncRing", compression=compression))
    assert found[0] == found[1] and found[2] == found[3]
    assert found[0] != found[2], "between two meetings replicas differ"


@pytest.mark.more
def test_what_is_left_of_changes_survives_a_death(tmp_path: Path) -> None:
    """Of each part on the rank that holds it: the dead one's is lost."""
    chosen = replace(SPLIT, strategy=way("tensor", "diLoCo", compression=Compression(method="topK", ratio=0.1)).config)
    loses_a_rank_and_goes_on(tmp_path, chosen, 7)


@pytest.mark.more
def test_between_two_meetings_replicas_exchange_nothing() -> None:
    """Each rank has half of the weights, and one twin: their changes travel in each fourth step, their gradients would in every one."""
    width, every = 16384, 4
    rare = Synchronization(method="diLoCo", every_steps=every)
    configs = {
        "always": StrategyConfig(parallelism=CUTS["tensor"]),
        "rarely": StrategyConfig(parallelism=CUTS["tensor"], synchronization=rare),
        "half": StrategyConfig(
            parallelism=CUTS["tensor"],
            synchronization=rare,
            compression=Compression(method="bf16", error_feedback=False),
        ),
    }
    sent = run_on_ranks(
        4, run_each, configs, measure_bytes_per_step, {"width": width, "batch_size": 8, "samples": 48}, 8
    )
    always, rarely, half = (sum(by_rank[name] for by_rank in sent) / 4 for name in configs)
    held = (12 + 1 + 2) * width / 2 * 4
    assert always - rarely == pytest.approx(held * (1 - 1 / every), rel=0.02)
    assert rarely - half == pytest.approx(held / every / 2, rel=0.05)
