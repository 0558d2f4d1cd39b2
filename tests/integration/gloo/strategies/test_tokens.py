"""With a loss that averages over tokens, every way to split a batch trains the same weights as one process."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor, nn

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.history import SENT_BYTES_METRIC
from disttrain_contract.messages import Progress
from disttrain_contract.strategy import Parallelism, Privacy, StrategyConfig, Synchronization
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies import make_strategy
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import RankMessages
from support.scenarios.jobs import assert_bitwise_equal, kill_and_recover, list_restores, run_job, start_paused
from support.scenarios.strategies import run_each
from support.tasks.tokens import PADDING, STEPS, build, train_and_evaluate

pytestmark = pytest.mark.torch

TASK = RunConfig(
    entrypoint="support.tasks.tokens:build",
    args=("--steps=24",),
    checkpoint=CheckpointConfig(every_steps=100, asynchronous=False),
)


def method(name: str, **fields: object) -> StrategyConfig:
    return StrategyConfig(synchronization=Synchronization(method=name, **fields))  # type: ignore[arg-type]


def parallel(accumulate: int = 1, **fields: object) -> StrategyConfig:
    return StrategyConfig(parallelism=Parallelism(**fields), accumulate=accumulate)  # type: ignore[arg-type]


ALL_REDUCE = {"allReduce": StrategyConfig(), "accumulate": StrategyConfig(accumulate=3)}
ANY_WORLD_SIZE = {
    **ALL_REDUCE,
    "parameterServer": method("parameterServer"),
    "modelAveraging": method("modelAveraging", every_steps=1),
    "diLoCo": method("diLoCo", every_steps=1, outer_learning_rate=1.0, outer_momentum=0.0),
    "asyncRing": method("asyncRing", every_steps=1, max_staleness=0),
    "shard": parallel(accumulate=3, shard="full"),
}
"""With plain SGD and an exchange in every step, these are all equivalent."""
TWO_RANKS = {
    "pipeline": parallel(stages=2, microbatches=4),
    "zeroBubble": parallel(stages=2, microbatches=4, schedule="zeroBubble"),
    "tensor": parallel(accumulate=2, tensor=2),
}
TWO_REPLICAS = {"pipeline": TWO_RANKS["pipeline"]}


@cache
def train_reference() -> tuple[Tensor, float, float]:
    """Return the weights, evaluation loss and accuracy of a plain loop with PyTorch's own mean over tokens."""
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
    accuracy = (outputs.argmax(-1) == targets)[targets != PADDING].double().mean()
    weights = torch.cat([value.flatten() for value in task.model.state_dict().values()])
    return weights, float(_mean(outputs, targets)), float(accuracy)


def _mean(outputs: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(outputs.flatten(0, 1), targets.flatten(), ignore_index=PADDING)


@pytest.mark.parametrize(("world", "configs"), [(3, ANY_WORLD_SIZE), (2, ALL_REDUCE | TWO_RANKS), (4, TWO_REPLICAS)])
def test_unequal_lengths_match_single_process(world: int, configs: dict[str, StrategyConfig]) -> None:
    """Many microbatches contain only padding, so that their mean loss is NaN, and some ranks get no sample."""
    weights, loss, accuracy = train_reference()
    results = run_on_ranks(world, run_each, configs, train_and_evaluate, {})
    for name in configs:
        torch.testing.assert_close(
            torch.tensor(results[0][name][0]), weights, rtol=1e-4, atol=1e-5, msg=lambda m, n=name: f"{n}: {m}"
        )
        for rank in results:
            assert rank[name][1] == pytest.approx({"evalLoss": loss, "accuracy": accuracy}, rel=1e-4), name


def test_batches_without_tokens_leave_weights_unchanged() -> None:
    """This includes the methods that weight replicas by their token counts, which are all zero."""
    configs = (
        ANY_WORLD_SIZE | TWO_RANKS | {"gossip": method("gossip"), "roundRobin": method("roundRobin", every_steps=2)}
    )
    untrained = torch.cat([value.flatten() for value in build().model.state_dict().values()])
    results = run_on_ranks(2, run_each, configs, train_and_evaluate, {"longest": 0, "steps": 3})
    for name in configs:
        weights, metrics = results[0][name]
        torch.testing.assert_close(torch.tensor(weights), untrained, msg=lambda m, n=name: f"{n}: {m}")
        assert not metrics


def test_round_robin_weights_updates_by_tokens() -> None:
    """All replicas synchronize after the last step, so a job of one step equals one step of a single process."""
    results = run_on_ranks(
        3, run_each, {"one": StrategyConfig(), "turns": method("roundRobin")}, train_and_evaluate, {"steps": 1}
    )
    torch.testing.assert_close(torch.tensor(results[0]["turns"][0]), torch.tensor(results[0]["one"][0]))


def test_reports_do_not_depend_on_world_size(tmp_path: Path) -> None:
    one, three = (run_job(tmp_path, f"{world}", TASK, world).reports for world in (1, 3))
    assert three.of(Progress)[0].loss == pytest.approx(one.of(Progress)[0].loss, rel=1e-5)
    assert read_losses(three) == pytest.approx(read_losses(one), rel=1e-4)
    results = {name: value for name, value in three.progress.metrics.items() if name != SENT_BYTES_METRIC}
    assert results == pytest.approx({name: one.progress.metrics[name] for name in results}, rel=1e-4)


def read_losses(reports: RankMessages) -> dict[int, float]:
    """Return the recorded loss of each step."""
    return {step: values["loss"] for step, values in reports.training_metrics.items()}


def test_recovers_from_failure_before_token_count_is_exchanged(tmp_path: Path) -> None:
    ranks, gate = start_paused(tmp_path, TASK, 3, 13, rank=1, snapshot_steps=1)
    kill_and_recover(ranks, gate, 1)
    assert list_restores(ranks)[-1] == (13, "memory")
    run_job(tmp_path, "baseline", TASK, 3)
    assert_bitwise_equal(tmp_path, 24)


def test_privacy_is_rejected() -> None:
    config = StrategyConfig(privacy=Privacy(noise_multiplier=1.0, max_grad_norm=1.0, delta=1e-5))
    with pytest.raises(TaskError, match="weight.*strategy.privacy"):
        make_strategy(config, build(), torch.device("cpu"))
