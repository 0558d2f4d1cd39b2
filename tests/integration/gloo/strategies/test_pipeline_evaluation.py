"""Evaluation in a pipeline infers the shapes between stages once for each input shape."""

from __future__ import annotations

from typing import Any

import pytest

pytest.importorskip("torch")

from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.strategies.parallel.pipeline import plan as pipeline
from disttrain_runtime.strategies.parallel.pipeline.boundaries import infer_boundaries
from disttrain_runtime.trainer.evaluate import evaluate
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks import parallel as split_tasks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def list_inferred_batch_sizes(join_group: JoinGroup) -> list[int]:
    run = RankTrainer(
        join_group, StrategyConfig(parallelism=Parallelism(stages=2, microbatches=4)), split_tasks.build()
    )
    strategy, sizes = run.strategy, []

    def record(runs: Any, inputs: Any) -> Any:
        sizes.append(len(inputs))
        return infer_boundaries(runs, inputs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pipeline, "infer_boundaries", record)
        evaluate(
            run.task, strategy.evaluation_model(), run.group, strategy.dp_info, lambda _: None, strategy.microbatches
        )
    return sizes


def test_shapes_are_inferred_once_per_input_shape() -> None:
    """The 41 evaluation samples make ten batches of 4 and one batch of 1."""
    assert run_on_ranks(2, list_inferred_batch_sizes) == [[4, 1], [4, 1]]
