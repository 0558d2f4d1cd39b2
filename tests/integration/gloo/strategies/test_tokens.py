"""Losses that average over tokens: every way to split a batch trains what one process trains, however long its sequences are."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.recovery.test_group_training import run
from tests.integration.gloo.recovery.test_regroup import lose_rank_1, quiet, stopped_at
from torch import Tensor, nn

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Progress, Restore
from disttrain_contract.strategy import Parallelism, Privacy, StrategyConfig, Synchronization
from disttrain_runtime.distributed.abort import SENT_BYTES_METRIC
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.trainer.sampler import SampleOrder
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import checkpoint_digests
from support.scenarios.strategies import run_each
from support.tasks.tokens import PADDING, STEPS, build, trained

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

TASK = RunConfig(
    entrypoint="support.tasks.tokens:build",
    args=("--steps=24",),
    checkpoint=CheckpointConfig(every_steps=100, asynchronous=False),
)


def method(name: str, **chosen: object) -> StrategyConfig:
    return StrategyConfig(synchronization=Synchronization(method=name, **chosen))  # type: ignore[arg-type]


def split(accumulate: int = 1, **chosen: object) -> StrategyConfig:
    return StrategyConfig(parallelism=Parallelism(**chosen), accumulate=accumulate)  # type: ignore[arg-type]


IN_PARTS = {"allReduce": StrategyConfig(), "in parts": StrategyConfig(accumulate=3)}
ANYWHERE = {
    **IN_PARTS,
    "parameterServer": method("parameterServer"),
    "modelAveraging": method("modelAveraging", every_steps=1),
    "diLoCo": method("diLoCo", every_steps=1, outer_learning_rate=1.0, outer_momentum=0.0),
    "asyncRing": method("asyncRing", every_steps=1, max_staleness=0),
    "shard": split(accumulate=3, shard="full"),
}
"""With plain SGD, and exchanged in every step, all of these are the same."""
IN_PAIRS = {
    "pipeline": split(stages=2, microbatches=4),
    "zeroBubble": split(stages=2, microbatches=4, schedule="zeroBubble"),
    "tensor": split(accumulate=2, tensor=2),
}
IN_PAIRS_OF_REPLICAS = {"pipeline": IN_PAIRS["pipeline"]}


@cache
def train_reference() -> tuple[Tensor, float, float]:
    """The textbook's loop: weights, and what torch's own mean over the tokens says of the evaluation data, and accuracy."""
    task = build()
    order, optimizer = SampleOrder(seed=0, samples=32, batch_size=7), task.optimizer(task.model.parameters())
    for step in range(STEPS):
        inputs, targets = map(torch.stack, zip(*(task.train_data[i] for i in order.global_batch(step)), strict=True))
        optimizer.zero_grad()
        torch.autograd.backward(_mean(task.model(inputs), targets))
        optimizer.step()
    inputs, targets = map(torch.stack, zip(*(task.eval_data[i] for i in range(21)), strict=True))
    with torch.no_grad():
        outputs = task.model(inputs)
    right = (outputs.argmax(-1) == targets)[targets != PADDING].double().mean()
    weights = torch.cat([value.flatten() for value in task.model.state_dict().values()])
    return weights, float(_mean(outputs, targets)), float(right)


def _mean(outputs: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(outputs.flatten(0, 1), targets.flatten(), ignore_index=PADDING)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("world", "ways"), [(1, IN_PARTS), (2, IN_PARTS | IN_PAIRS), (3, ANYWHERE), (4, IN_PAIRS_OF_REPLICAS)]
)
def test_sequences_of_unequal_length_train_what_one_process_trains(world: int, ways: dict[str, StrategyConfig]) -> None:
    """Many a part has nothing but padding in it, whose mean is no number; some ranks have no sentence at all."""
    weights, loss, accuracy = train_reference()
    found = run_on_ranks(world, run_each, ways, trained, {})
    for name in ways:
        torch.testing.assert_close(
            torch.tensor(found[0][name][0]), weights, rtol=1e-4, atol=1e-5, msg=lambda m, n=name: f"{n}: {m}"
        )
        for rank in found:
            assert rank[name][1] == pytest.approx({"evalLoss": loss, "accuracy": accuracy}, rel=1e-4), name


@pytest.mark.more
def test_where_nothing_counts_nothing_is_learnt() -> None:
    """Also by models that are averaged by what they have counted, which is nothing."""
    ways = ANYWHERE | IN_PAIRS | {"gossip": method("gossip"), "roundRobin": method("roundRobin", every_steps=2)}
    untrained = torch.cat([value.flatten() for value in build().model.state_dict().values()])
    found = run_on_ranks(2, run_each, ways, trained, {"longest": 0, "steps": 3})
    for name in ways:
        weights, metrics = found[0][name]
        torch.testing.assert_close(torch.tensor(weights), untrained, msg=lambda m, n=name: f"{n}: {m}")
        assert not metrics


def test_a_progress_that_is_told_in_turns_counts_by_its_tokens() -> None:
    """After the last step all tell theirs at once: with one step that is the step of one process."""
    found = run_on_ranks(3, run_each, {"one": StrategyConfig(), "turns": method("roundRobin")}, trained, {"steps": 1})
    torch.testing.assert_close(torch.tensor(found[0]["turns"][0]), torch.tensor(found[0]["one"][0]))


def test_reports_do_not_depend_on_the_number_of_ranks(tmp_path: Path) -> None:
    one, three = (run(tmp_path, f"{world}", TASK, world).reports for world in (1, 3))
    assert three.of(Progress)[0].loss == pytest.approx(one.of(Progress)[0].loss, rel=1e-5)
    assert losses(tmp_path / "3") == pytest.approx(losses(tmp_path / "1"), rel=1e-4)
    found = {name: value for name, value in three.progress.metrics.items() if name != SENT_BYTES_METRIC}
    assert found == pytest.approx({name: one.progress.metrics[name] for name in found}, rel=1e-4)


def losses(job: Path) -> dict[int, float]:
    """By step, as they were written down."""
    lines = map(json.loads, (job / "metrics.jsonl").read_text().splitlines())
    return {line["step"]: line["loss"] for line in lines if "loss" in line}


@pytest.mark.more
def test_a_rank_that_dies_before_it_has_said_what_it_has_costs_no_bit(tmp_path: Path) -> None:
    """The others wait for nothing but its number."""
    ranks, _ = stopped_at(tmp_path, at=13, config=TASK)
    lose_rank_1(ranks)
    assert ranks.reports.restores[-1] == Restore(step=13, source="survivor")
    assert checkpoint_digests(tmp_path / "job", 24) == quiet(tmp_path, TASK)


def test_privacy_is_refused() -> None:
    config = StrategyConfig(privacy=Privacy(noise_multiplier=1.0, max_grad_norm=1.0, delta=1e-5))
    with pytest.raises(TaskError, match="weight does not go with strategy.privacy"):
        make_strategy(config, build(), torch.device("cpu"))
