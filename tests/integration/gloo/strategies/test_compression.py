"""Compressed gradients: the bytes that the formula says, nothing lost for ever, and exact through breaks and restores."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file
from tests.integration.gloo.recovery.test_regroup import lose_rank_1, quiet, stopped_at

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Restore
from disttrain_contract.strategy import Compression, StrategyConfig
from disttrain_runtime.distributed.group import SMALL_MESSAGE_BYTES, all_reduce_sum
from disttrain_runtime.recovery.rng import RngStream, reseed
from disttrain_runtime.strategies.compression import COMPRESSORS, make_compressor, names_of
from disttrain_runtime.strategies.compression.half import narrow
from disttrain_runtime.strategies.compression.top_k import TopK
from disttrain_runtime.trainer.sampler import SampleOrder
from support.cases import chosen, more
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.strategies import (
    JoinGroup,
    build_deterministic_task,
    measure_bytes_per_step,
    overflowing,
    run_each,
    train_with_aborted_step,
    train_with_lagging_rank,
    trained,
)
from support.tasks.basic import build

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

ALL = sorted(COMPRESSORS)
PLAIN = StrategyConfig()
WIDTH = 16384
WIDE = {"width": WIDTH, "batch_size": 8, "samples": 48, "steps": 20}
"""Large enough that messages stand out from gloo's frames, a few hundred bytes a step."""


def compressed(method: str, **more: Any) -> StrategyConfig:
    return replace(PLAIN, compression=Compression(method=method), **more)


def on_wire(ranks: int) -> dict[str, float]:
    """The formulas of the docs page, per rank and step: two matrices, of which one is worth compressing, and two biases."""
    first, others = 12 * WIDTH, WIDTH + 2 * WIDTH + 2
    n, ring = first + others, 2 * (ranks - 1) / ranks
    return {
        "none": ring * 4 * n,
        "fp16": ring * 2 * n,
        "bf16": ring * 2 * n,
        "topK": (ranks - 1) * 8 * math.ceil(0.01 * n),
        "sign": (ranks - 1) * sum(math.ceil(k / 8) + 4 for k in (first, WIDTH, 2 * WIDTH, 2)),
        "powerSGD": ring * 4 * (12 + WIDTH + others),
    }


def test_the_kernel_sends_the_bytes_of_the_formula() -> None:
    """Mean over the ranks: in a ring of three, pieces are not all of one size. Parts of a batch make one exchange together."""
    configs = {method: compressed(method) for method in ("none", *ALL)}
    configs["in parts"] = replace(PLAIN, accumulate=3)
    sent = run_on_ranks(3, run_each, configs, measure_bytes_per_step, WIDE, 10)
    formulas = on_wire(3)
    for method, formula in {**formulas, "in parts": formulas["none"]}.items():
        assert sum(by_rank[method] for by_rank in sent) / 3 == pytest.approx(formula, rel=0.02), method


@pytest.mark.more
@pytest.mark.parametrize("world", [3, *more(2, 4)])
def test_what_keeps_nearly_all_trains_what_one_rank_trains(world: int) -> None:
    """Rank and ratio so large that nothing is left out. 44 samples in batches of 8: the last one has 4 for three ranks.
    Also in parts, of which only the last one sends anything."""
    tolerances = {"fp16": 1e-4, "bf16": 2e-3, "powerSGD": 1e-5, "topK": 1e-5}
    full: dict[str, Any] = {"powerSGD": {"rank": 16}, "topK": {"ratio": 1.0}}
    configs = {
        f"{m} {parts}": replace(PLAIN, compression=Compression(method=m, **full.get(m, {})), accumulate=parts)
        for m in tolerances
        for parts in (1, 3)
    }
    (one,) = run_on_ranks(1, trained, PLAIN, {}, 15)
    for several in run_on_ranks(world, run_each, configs, trained, {}, 15):
        for name, weights in several.items():
            tolerance = tolerances[name.split()[0]]
            torch.testing.assert_close(
                torch.tensor(weights),
                torch.tensor(one),
                rtol=tolerance,
                atol=tolerance,
                msg=lambda m, n=name: f"{n}: {m}",
            )


def test_replicas_stay_equal_bit_for_bit_with_accumulation_clipping_and_half_precision() -> None:
    configs = {m: compressed(m, accumulate=2, max_grad_norm=0.5, precision="bf16") for m in ALL}
    first, *others = run_on_ranks(3, run_each, configs, trained, {}, 12)
    assert all(weights == first for weights in others)
    assert all(map(math.isfinite, (weight for weights in first.values() for weight in weights)))


@pytest.mark.more
def test_with_error_feedback_a_coarse_message_trains_and_without_it_trains_worse() -> None:
    """After the same steps, the distance to what uncompressed gradients lead to."""
    coarse = {"powerSGD": {}, "sign": {}, "topK": {"ratio": 0.05}}
    configs = {
        f"{m} {feedback}": replace(PLAIN, compression=Compression(method=m, error_feedback=feedback, **more))  # type: ignore[arg-type]
        for m, more in coarse.items()
        for feedback in (True, False)
    }
    found, _ = run_on_ranks(2, run_each, {"none": PLAIN, **configs}, trained, {"learning_rate": 0.01}, 100)
    reference = torch.tensor(found["none"])
    far = {name: float((torch.tensor(weights) - reference).norm()) for name, weights in found.items()}
    for method in coarse:
        assert far[f"{method} True"] < 0.6 * far[f"{method} False"], far


def test_a_step_that_is_broken_off_has_used_up_no_residual() -> None:
    for by_method in run_on_ranks(2, run_each, {m: compressed(m) for m in ALL}, train_with_aborted_step, 5, 9):
        for method, (expected, found) in by_method.items():
            assert found == expected, method


@pytest.mark.more
def test_a_rank_that_is_given_its_peers_step_keeps_the_residual_that_it_had_in_it() -> None:
    for by_method in run_on_ranks(3, run_each, {m: compressed(m) for m in ALL}, train_with_lagging_rank, 5, 9):
        for expected, found in by_method.values():
            torch.testing.assert_close(torch.tensor(found), torch.tensor(expected), rtol=1e-6, atol=1e-7)


def test_an_overflow_leaves_the_step_out_and_the_residual_as_it_was() -> None:
    configs = {m: compressed(m, precision="fp16") for m in ALL}
    for by_method in run_on_ranks(2, run_each, configs, overflowing, 6):
        for method, (fell, weights_stay, residual_stays) in by_method.items():
            assert fell and weights_stay and residual_stays, method


def job(method: str, steps: int, *args: str, every: int = 100, feedback: bool = True) -> RunConfig:
    return RunConfig(
        entrypoint="support.tasks.basic:build",
        args=(f"--steps={steps}", *args),
        checkpoint=CheckpointConfig(every_steps=every, asynchronous=False),
        strategy=replace(PLAIN, compression=Compression(method=method, error_feedback=feedback)),
    )


@pytest.mark.more
@pytest.mark.parametrize("method", chosen(ALL, "powerSGD", "topK"))
def test_killed_and_restored_from_the_volume_equals_never_killed_bit_for_bit(tmp_path: Path, method: str) -> None:
    """Each rank's residual is in the checkpoint."""
    config, door = job(method, 14, "--norm=false", every=7), StepGate(tmp_path, 9)
    stopped = replace(config, args=(*config.args, f"--doors={tmp_path}", "--at=[9]"))
    with Ranks(tmp_path / "logs", stopped, 2, job_dir=tmp_path / "job") as ranks:
        door.arrive()
        ranks.kill(1)
        ranks.ended()
    for folder, incarnation in (("job", 2), ("quiet", 1)):
        with Ranks(tmp_path / folder / "logs", config, 2, job_dir=tmp_path / folder, incarnation=incarnation) as ranks:
            assert ranks.ended() == [0, 0], ranks.output(0)
        assert ranks.reports.restores[-1].step == (7 if folder == "job" else 0)
    assert checkpoint_digests(tmp_path / "job", 14) == checkpoint_digests(tmp_path / "quiet", 14)
    assert {"rank_0.safetensors", "rank_1.safetensors"} <= checkpoint_digests(tmp_path / "job", 14).keys()


def test_without_error_feedback_a_killed_rank_costs_no_step_and_no_bit(tmp_path: Path) -> None:
    """What powerSGD begins each step with is alike on all ranks, and its replacement is given it."""
    config = job("powerSGD", 24, feedback=False)
    ranks, _ = stopped_at(tmp_path, at=13, config=config)
    lose_rank_1(ranks)
    assert ranks.reports.restores[-1] == Restore(step=13, source="survivor")
    assert checkpoint_digests(tmp_path / "job", 24) == quiet(tmp_path, config)


@pytest.mark.more
@pytest.mark.parametrize("method", chosen(ALL, "powerSGD"))
def test_a_dead_ranks_replacement_begins_with_no_residual_and_training_ends_nearly_the_same(
    tmp_path: Path, method: str
) -> None:
    """What the dead rank had left to send is lost: a part of one gradient. It is less than a tenth of what training has changed."""
    config = job(method, 24)
    ranks, _ = stopped_at(tmp_path, at=13, config=config)
    lose_rank_1(ranks)
    assert ranks.reports.restores[-1] == Restore(step=13, source="survivor")
    quiet(tmp_path, config)
    reseed(0, RngStream.BUILD, 0, 0)
    begun = in_a_row(build().model.state_dict())
    found, expected = (
        in_a_row(load_file(tmp_path / name / "checkpoints" / "step-00000024" / "model.safetensors"))
        for name in ("job", "quiet")
    )
    assert (found - expected).norm() < 0.1 * (expected - begun).norm()


def in_a_row(state: Mapping[str, torch.Tensor]) -> torch.Tensor:
    """What is trained, not what is counted."""
    return torch.cat([value.flatten() for name, value in sorted(state.items()) if name.endswith(("weight", "bias"))])


def test_residuals_of_two_become_their_mean_on_each_of_three() -> None:
    """The mean over ranks, which is what a step adds to the gradient, stays what it was."""
    compressor = make_compressor(Compression(method="sign"), names_of(torch.nn.Linear(2, 1, bias=False)))
    assert compressor is not None
    parts = [{"residual": {"weight": torch.tensor([1.0, 2.0])}}, {"residual": {"weight": torch.tensor([3.0, 0.0])}}]
    compressor.load_rank_local_state(parts, rank=2, world_size=3)
    assert compressor.rank_local_state()["residual"]["weight"].tolist() == [2.0, 1.0]
    compressor.load_rank_local_state(parts, rank=1, world_size=2)
    assert compressor.rank_local_state()["residual"]["weight"].tolist() == [3.0, 0.0]
    compressor.load_rank_local_state([], rank=0, world_size=2)
    assert compressor.rank_local_state()["residual"] == {}


@pytest.mark.parametrize("bytes_", [SMALL_MESSAGE_BYTES // 4, SMALL_MESSAGE_BYTES])
def test_a_sum_has_the_same_bits_on_every_rank_whichever_way_it_goes(bytes_: int) -> None:
    one, *others = run_on_ranks(3, summed, bytes_ // 4)
    assert all(other == one for other in others)
    torch.testing.assert_close(torch.tensor(one), sum(drawn(rank, bytes_ // 4) for rank in range(3)))


def summed(join_group: JoinGroup, count: int) -> list[float]:
    group, _ = join_group()
    values = drawn(group.rank, count)
    all_reduce_sum(values)
    return values.tolist()


def drawn(rank: int, count: int) -> torch.Tensor:
    return torch.randn(count, generator=torch.Generator().manual_seed(rank))


UNTIED: dict[str, Any] = {"classes": 3}
"""With two, their gradients are equally large, and rounding would say which is among the largest."""


def signs(values: list[torch.Tensor]) -> list[torch.Tensor]:
    """(‖v‖₁ / n) · sign(v) of each parameter."""
    return [v.abs().mean() * v.sign() for v in values]


def tenth(values: list[torch.Tensor]) -> list[torch.Tensor]:
    """The largest of all parameters together."""
    row = torch.cat([v.flatten() for v in values]).abs()
    least = row.topk(math.ceil(0.1 * len(row))).values[-1]
    return [v * (v.abs() >= least) for v in values]


@pytest.mark.parametrize("world", [3, *more(2, 4)])
@pytest.mark.parametrize(
    ("how", "told"),
    [(Compression(method="sign"), signs), (Compression(method="topK", ratio=0.1), tenth)],
    ids=["sign", "topK"],
)
def test_a_coarse_message_trains_what_the_formula_of_its_paper_trains(world: int, how: Compression, told: Any) -> None:
    """Through the end of an epoch, whose batch has 4 samples in place of 8; whole batches, and parts of them."""
    expected = with_feedback(world, 8, told)
    configs = {parts: StrategyConfig(compression=how, accumulate=parts) for parts in (1, 3)}
    for found in run_on_ranks(world, run_each, configs, trained, UNTIED, 8):
        for weights in found.values():
            torch.testing.assert_close(torch.tensor(weights), expected, rtol=1e-5, atol=1e-6)


def with_feedback(world: int, steps: int, told: Any) -> torch.Tensor:
    """v = g + e, sent what is `told` of v, e ← v - what was sent; all ranks apply the mean."""
    task = build_deterministic_task(**UNTIED)
    order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=task.batch_size)
    parameters = list(task.model.parameters())
    optimizer = task.optimizer(parameters)
    assert task.schedule is not None
    schedule = task.schedule(optimizer)
    residuals = [[torch.zeros_like(p) for p in parameters] for _ in range(world)]
    for step in range(steps):
        for p in parameters:
            p.grad = torch.zeros_like(p)
        for rank, residual in enumerate(residuals):
            share = order.batch_slice(step, rank, world)
            inputs, targets = zip(*(task.train_data[i] for i in share.indices), strict=True)
            loss = share.weight(world) * task.loss(task.model(torch.stack(inputs)), torch.stack(targets))
            values = [g + e for g, e in zip(torch.autograd.grad(loss, parameters), residual, strict=True)]
            for p, e, v, sent in zip(parameters, residual, values, told(values), strict=True):
                e.copy_(v - sent)
                p.grad += sent / world
        optimizer.step()
        schedule.step()
    return torch.cat([p.detach().reshape(-1) for p in parameters])


def test_what_is_left_of_a_broken_exchange_ends_no_process() -> None:
    """On a GPU anything may lie there, and a place that is none would cost the process its device."""
    largest = make_compressor(Compression(method="topK", ratio=0.5), {})
    assert isinstance(largest, TopK)
    values = torch.zeros(8)
    largest.add(values, torch.full((largest.bytes_of(8, 4),), 0x7F, dtype=torch.uint8), 1.0)


@pytest.mark.parametrize("count", [1, 7, 8, 9, 1000, 100_003])
def test_a_message_of_signs_says_one_scale_and_every_sign(count: int) -> None:
    compressor = make_compressor(Compression(method="sign"), names_of(torch.nn.Linear(2, 1)))
    values = torch.randn(count, generator=torch.Generator().manual_seed(count))
    message = compressor.encode(values)  # type: ignore[union-attr]
    assert message.numel() == math.ceil(count / 8) + 4
    decoded = torch.zeros(count)
    compressor.add(decoded, message, 1.0)  # type: ignore[union-attr]
    expected = values.abs().mean() * torch.where(values >= 0, 1.0, -1.0)
    assert torch.equal(decoded, expected)
    half = compressor.encode(values.bfloat16())  # type: ignore[union-attr]  # numpy has no such numbers
    assert torch.equal(half[:-2], message[:-4])


def test_what_fp16_cannot_hold_is_sent_as_its_largest_and_what_is_infinite_stays_so() -> None:
    values = torch.tensor([1e9, -1e9, 1.0, math.inf])
    assert narrow(values, 1, torch.float16, scaled=False).tolist() == [65504.0, -65504.0, 1.0, math.inf]


def test_with_a_loss_scale_it_is_infinite_so_that_the_scale_falls() -> None:
    """Cut off, the largest gradients would be too small for as long as nothing else overflows."""
    assert narrow(torch.tensor([1e9, 1.0]), 2, torch.float16, scaled=True).tolist() == [math.inf, 1.0]


@pytest.mark.parametrize("ranks", [2, 3, 5, 64])
def test_the_sum_of_the_largest_is_finite_though_it_is_rounded_on_its_way(ranks: int) -> None:
    """A third of the largest rounds up: three of them were infinite."""
    for value in (1e9, 65504.0):
        part = narrow(torch.tensor([value]), ranks, torch.float16, scaled=False)
        total = part.clone()
        for _ in range(ranks - 1):
            total += part
        assert 60_000 < total.item() < math.inf
