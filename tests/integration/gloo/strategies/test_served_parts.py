"""Parameter servers of a model that is cut: what one process trains whose gradients are as late, and a death costs no bit."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.strategies.test_apart import METHODS, TWO, UNEVEN, loses_a_rank_and_goes_on, row_of
from tests.integration.gloo.strategies.test_parameter_server import served
from tests.integration.gloo.strategies.test_pipeline import run

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig
from disttrain_runtime.checkpoint.restore import assemble
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.compression.compressor import RESIDUAL
from disttrain_runtime.strategies.strategy import OWN
from disttrain_runtime.strategies.sync.parameter_server.synchronizer import MEETING
from support.cases import chosen, more
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests, checkpoint_files, wait_for_checkpoint
from support.scenarios import local_sgd as local_methods
from support.scenarios.meshes import (
    CPU,
    MeshCase,
    shared_by_neighbours,
    train_reference,
    train_stale_reference,
    trained,
    trained_and_evaluated,
)
from support.scenarios.strategies import measure_bytes_per_step, run_each

pytestmark = [pytest.mark.torch, pytest.mark.timeout(180)]

STAGES = Parallelism(stages=2, microbatches=2, split=("2",))
CUTS = {"tensor": Parallelism(tensor=2), "pipeline": STAGES, "shard": Parallelism(shard="hybrid")}
GRIDS = {
    "one replica": (2, 1, STAGES),
    "three replicas": (6, 1, CUTS["tensor"]),
    "pipeline and tensor": (8, 1, replace(STAGES, tensor=2)),
    "pipeline and hybrid": (8, 2, replace(STAGES, shard="hybrid")),
    "hybrid and tensor": (8, 4, Parallelism(shard="hybrid", tensor=2)),
}
"""Ranks, those of a worker, and the cut."""


def way(cut: Parallelism, staleness: int = 0, servers: int | None = None, **rest: Any) -> MeshCase:
    """Four ranks, and a meeting on the way. With momentum, which does not make whole steps of what rounding leaves."""
    config = served(servers, staleness, parallelism=cut, **rest)
    return MeshCase(4, config, *UNEVEN, per_worker=2, rounded=True, steps=MEETING + 5)


def is_the_formula(found: dict[str, Any], of: MeshCase) -> None:
    staleness = of.config.synchronization.max_staleness
    for name, value in (train_stale_reference(of, staleness, MEETING) if staleness else train_reference(of)).items():
        torch.testing.assert_close(torch.tensor(found[name]), value, rtol=1e-4, atol=2e-5, msg=lambda m: f"{of}: {m}")


@pytest.mark.more
@pytest.mark.parametrize("cut", CUTS)
def test_two_replicas_train_what_one_process_trains_whose_parameters_are_as_late(cut: str) -> None:
    """The last batch of an epoch leaves a replica no sample. Clipped by the norm of the whole gradient, which is on all servers together."""
    ways = {
        "synchronous": way(CUTS[cut], max_grad_norm=0.2),
        "late": way(CUTS[cut], 2),
        "late, one replica serves": way(CUTS[cut], 1, 1, max_grad_norm=0.2, accumulate=1 if cut == "pipeline" else 2),
    }
    found, *_ = run_on_ranks(4, run_each, ways, trained)
    for name, one in ways.items():
        is_the_formula(found[name], one)


@pytest.mark.more
@pytest.mark.parametrize("grid", chosen(GRIDS, "one replica"))
def test_so_do_other_grids(grid: str) -> None:
    world, per_worker, cut = GRIDS[grid]
    one = replace(way(cut, 1, max_grad_norm=0.2), world=world, per_worker=per_worker)
    is_the_formula(run_on_ranks(world, trained, one)[0], one)


@pytest.mark.more
@pytest.mark.parametrize("cut", chosen(CUTS, "tensor"))
def test_compressed_or_scaled_gradients_train_nearly_the_same(cut: str) -> None:
    how = {
        "full": way(CUTS[cut], 1),
        "topK": way(CUTS[cut], 1, compression=Compression(method="topK", ratio=1.0)),
        "powerSGD": way(CUTS[cut], 1, compression=Compression(method="powerSGD", rank=24)),
        "bf16": way(CUTS[cut], 1, compression=Compression(method="bf16")),
        "fp16": way(CUTS[cut], 1, precision="fp16"),
    }
    ways = {name: replace(one, steps=5) for name, one in how.items()}
    found = {name: row_of(model) for name, model in run_on_ranks(4, run_each, ways, trained)[0].items()}
    away = {name: float((row - found["full"]).abs().max()) for name, row in found.items()}
    assert max(away["topK"], away["powerSGD"]) < 1e-4
    assert all(0 < away[name] < 4e-3 for name in ("bf16", "fp16"))


@pytest.mark.more
@pytest.mark.parametrize("method", ["parameterServer", "fragments"])
def test_what_a_sharded_stage_has_gathered_for_an_evaluation_is_not_taken_for_its_part(method: str) -> None:
    one = replace(way(replace(STAGES, shard="hybrid"), 1), steps=5)
    if method in METHODS:
        one = replace(one, config=replace(one.config, synchronization=METHODS[method]))
    assert run_on_ranks(4, trained_and_evaluated, one)[0] == run_on_ranks(4, trained, one)[0]


@pytest.mark.more
def test_what_neighbours_hold_alike_stays_alike() -> None:
    """Between two meetings, whenever updates arrive, and whatever compression leaves out of what they do not hold alike."""
    how = (Compression(), Compression(method="topK", ratio=0.1), Compression(method="sign"))
    ways = {c.method: way(CUTS["tensor"], 2, compression=c) for c in how}
    first, *others = run_on_ranks(4, run_each, ways, shared_by_neighbours)
    assert all(found == first for found in others)


@pytest.mark.more
def test_each_part_sends_the_bytes_of_the_formula() -> None:
    """2 (D-1) · 4n a step and (D-1) · 4n of momentum at a meeting, over D ranks with n parameters each; an all-reduce sends the first."""
    width = 16384
    configs = {"ring": StrategyConfig(parallelism=CUTS["tensor"]), "servers": served(parallelism=CUTS["tensor"])}
    task = {"width": width, "batch_size": 8, "samples": 48, "steps": 2 * MEETING}
    sent = run_on_ranks(4, run_each, configs, measure_bytes_per_step, task, MEETING)
    ring, servers = (sum(by_rank[name] for by_rank in sent) for name in configs)
    assert servers == pytest.approx(ring + 4 * (12 + 1 + 2) * width / MEETING, rel=0.01)


def job(cut: Parallelism, **rest: Any) -> RunConfig:
    """22 steps with AdamW, two updates late; saved at the meeting."""
    found = local_methods.config("parameterServer", save=MEETING, max_staleness=2)
    return replace(found, strategy=replace(found.strategy, parallelism=cut, **rest))


@pytest.mark.more
@pytest.mark.parametrize(("cut", "call"), [("tensor", 18), *more(("shard", 18), ("pipeline", 32))])
def test_a_server_dies_with_updates_under_way_and_no_bit_is_lost(tmp_path: Path, cut: str, call: int) -> None:
    """Its twin has heard its moments at the meeting."""
    config = job(CUTS[cut])
    run(tmp_path, "quiet", config, 4, env=TWO)
    loses_a_rank_and_goes_on(tmp_path, config, call, step=MEETING)
    assert checkpoint_digests(tmp_path / "job", 22) == checkpoint_digests(tmp_path / "quiet", 22)


@pytest.mark.more
@pytest.mark.parametrize(
    ("world", "cut"), [(4, CUTS["tensor"]), *more((3, CUTS["shard"]))], ids=["tensor", "a rank without a piece"]
)
def test_it_goes_on_from_the_volume_with_what_was_left_to_send(tmp_path: Path, world: int, cut: Parallelism) -> None:
    config, env = job(cut, compression=Compression(method="topK", ratio=0.2)), {"LOCAL_WORLD_SIZE": str(world)}
    run(tmp_path, "quiet", config, world, env=env)
    door, waiting = StepGate(tmp_path, 20), local_methods.with_pause(config, tmp_path, 20)
    with Ranks(tmp_path / "logs", waiting, world, job_dir=tmp_path / "job", env=env) as ranks:
        door.arrive()
        wait_for_checkpoint(tmp_path / "job", MEETING)
        ranks.kill(1)
        ranks.ended()
    assert run(tmp_path, "job", config, world, env=env, incarnation=2).reports.restores[0].step == MEETING
    assert checkpoint_digests(tmp_path / "job", 22) == checkpoint_digests(tmp_path / "quiet", 22)


@pytest.mark.more
def test_neighbours_drop_what_was_left_to_send_when_one_of_them_has_lost_it(tmp_path: Path) -> None:
    """Or they would say different things of the last layer, which both hold, from then on."""
    loses_a_rank_and_goes_on(tmp_path, job(CUTS["tensor"], compression=Compression(method="sign")), 18, step=MEETING)
    at = tmp_path / "job" / "checkpoints" / "step-00000022"
    whole = assemble((file, (at / file).read_bytes()) for file in checkpoint_files(tmp_path / "job", 22))
    lived, new = (whole[f"{OWN}{rank}"][RESIDUAL]["4.weight"] for rank in (0, 1))
    assert lived.any() and torch.equal(lived, new)


def test_an_optimizer_of_whole_matrices_is_refused_their_pieces() -> None:
    one = way(CUTS["tensor"])
    with pytest.raises(TaskError, match="Adafactor needs whole matrices"):
        make_strategy(one.config, replace(one.task(), optimizer=torch.optim.Adafactor), CPU)
