"""Replicas of a part of the model send gradients of half the width: the same training within the rounding, and half the bytes."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.strategies.test_buddies import SPLIT, holding, stopped, went_on
from tests.integration.gloo.strategies.test_pipeline import STEPS, run

from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig
from disttrain_runtime.strategies.parallel.dtensor import is_sharded, to_local
from support.cases import chosen, more
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import checkpoint_digests
from support.scenarios.meshes import MeshCase, too_large, train_reference, trained
from support.scenarios.strategies import JoinGroup, RankTrainer, measure_bytes_per_step, run_each

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

CUTS = {
    "pipeline": Parallelism(stages=2, microbatches=4, split=("2",)),
    "tensor": Parallelism(tensor=2),
    "shard": Parallelism(shard="full"),
    "hybrid": Parallelism(shard="hybrid"),
    "pipeline and shard": Parallelism(stages=2, microbatches=4, split=("2",), shard="full"),
}
TOLERANCE = {"fp16": 1e-4, "bf16": 2e-3}
"""11 and 8 bits of precision."""


def halved(method: str, parallelism: Parallelism, **more: object) -> StrategyConfig:
    compression = Compression(method=method, error_feedback=False)
    return StrategyConfig(parallelism=parallelism, compression=compression, **more)  # type: ignore[arg-type]


@pytest.mark.more
@pytest.mark.parametrize("method", chosen(TOLERANCE, "fp16"))
def test_it_trains_what_one_process_trains_within_the_rounding(method: str) -> None:
    """SGD, whose steps grow with the gradients; weights move by a tenth or more. With clipping and uneven last batches."""
    ways = {name: MeshCase(4, halved(method, cut, max_grad_norm=0.5), per_worker=2) for name, cut in CUTS.items()}
    found, *_ = run_on_ranks(4, run_each, ways, trained)
    near = {"rtol": TOLERANCE[method], "atol": TOLERANCE[method]}
    for name, way in ways.items():
        for weight, value in train_reference(way).items():
            torch.testing.assert_close(
                torch.tensor(found[name][weight]), value, **near, msg=lambda m, n=name: f"{n}: {m}"
            )


WHOLE = {"powerSGD": {"rank": 24}, "topK": {"ratio": 1.0}, "fp16": {}, "bf16": {}}
"""Nothing is left out, but for the rounding."""


@pytest.mark.more
@pytest.mark.parametrize("name", ["pipeline", "hybrid", *more("tensor")])
def test_with_error_feedback_what_keeps_nearly_all_trains_what_one_process_trains(name: str) -> None:
    ways = {
        m: MeshCase(
            4,
            StrategyConfig(parallelism=CUTS[name], max_grad_norm=0.5, compression=Compression(method=m, **how)),  # type: ignore[arg-type]
            per_worker=2,
        )
        for m, how in WHOLE.items()
    }
    found, *_ = run_on_ranks(4, run_each, ways, trained)
    for method, way in ways.items():
        near = TOLERANCE.get(method, 1e-4)
        for weight, value in train_reference(way).items():
            torch.testing.assert_close(
                torch.tensor(found[method][weight]), value, rtol=near, atol=near, msg=lambda m, n=method: f"{n}: {m}"
            )


@pytest.mark.more
@pytest.mark.parametrize(
    ("name", "method"), [("tensor", "powerSGD"), ("hybrid", "topK"), *more(("pipeline", "topK"), ("tensor", "sign"))]
)
def test_what_is_left_to_send_survives_a_death_and_a_restore(tmp_path: Path, name: str, method: str) -> None:
    """Rank 3 dies, and its replacement has nothing left to send: the others have. Restored from the volume no bit differs."""
    strategy = StrategyConfig(
        parallelism=CUTS[name], compression=Compression(method=method, ratio=0.1 if method == "topK" else None)
    )
    config = replace(SPLIT, strategy=strategy)
    env = {"LOCAL_WORLD_SIZE": "2"}
    run(tmp_path, "quiet", config, 4, env=env)
    ranks, door = stopped(tmp_path, config, 4, 7 * (4 if name == "pipeline" else 1), env=env)
    with ranks:
        ranks.kill(3)
        door.open()
        holding(ranks, 0, 1, 2)
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 4, ranks.output(0)
    assert went_on(ranks) == [(0, "none"), (8, "survivor")]
    shutil.copytree(tmp_path / "quiet", tmp_path / "again")
    for step in (10, STEPS):
        shutil.rmtree(tmp_path / "again" / "checkpoints" / f"step-{step:08d}")
    assert went_on(run(tmp_path, "again", config, 4, incarnation=2, env=env)) == [(5, "volume")]
    assert checkpoint_digests(tmp_path / "again", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
def test_what_ranks_share_stays_the_same_on_all_of_them() -> None:
    """Each rank of a replica compresses by itself, and would leave out another part of a norm or a bias that both have."""
    strategy = StrategyConfig(parallelism=CUTS["tensor"], compression=Compression(method="topK", ratio=0.1))
    for one, other in zip(*[iter(run_on_ranks(4, shared, MeshCase(4, strategy)))] * 2, strict=True):
        assert one == other


def shared(join_group: JoinGroup, way: MeshCase) -> dict[str, list[float]]:
    """What this rank has whole."""
    run = RankTrainer(join_group, way.config, way.task()).train(range(5))
    found = {
        n: to_local(p).flatten().tolist()
        for n, p in run.strategy.model.named_parameters()
        if not is_sharded(p, "tensor")
    }  # type: ignore[attr-defined]
    run.done()
    return found


@pytest.mark.more
def test_half_the_bytes_of_the_gradients_are_saved() -> None:
    """Of 4 ranks each has half of the parameters, and another one the same half; sharded, all are scattered over the 4, where the
    last layer's 2 rows are filled up to 4. What else travels stays."""
    width = 16384
    n, filled = (12 + 1 + 2) * width, (12 + 1 + 4) * width
    saved = {"pipeline": n / 2 * 2, "tensor": n / 2 * 2, "shard": 3 / 4 * filled * 2, "pipeline and shard": n / 2}
    configs = {name: halved("bf16", CUTS[name]) for name in saved}
    plain = {f"plain {name}": replace(config, compression=Compression()) for name, config in configs.items()}
    sent = run_on_ranks(
        4, run_each, configs | plain, measure_bytes_per_step, {"width": width, "batch_size": 8, "samples": 48}, 3
    )
    for name, expected in saved.items():
        found = sum(by_rank[f"plain {name}"] - by_rank[name] for by_rank in sent) / 4
        assert found == pytest.approx(expected, rel=0.02), name


@pytest.mark.more
@pytest.mark.parametrize("name", ["pipeline", "tensor"])
def test_what_no_message_can_hold_leaves_the_step_out_on_all_ranks(name: str) -> None:
    """Also on those that hold another part of the model, where all gradients are small."""
    way = MeshCase(4, halved("fp16", CUTS[name], precision="fp16"))
    assert run_on_ranks(4, too_large, way, 3) == [(0.5, True, True)] * 4
