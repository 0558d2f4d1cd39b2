"""Unchanged hub models train what a plain loop trains, or are refused before the first step."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import RunConfig
from disttrain_contract.exits import ExitCode
from disttrain_contract.strategy import Privacy, StrategyConfig
from support.harness.gloo_ranks import Ranks
from support.scenarios.hub_matrix import (
    COLUMNS,
    MATCHES,
    PAGE,
    ROWS,
    TRAINS,
    Job,
    describe_failures,
    insert_table,
    list_cells,
    run_jobs,
)

pytestmark = [pytest.mark.torch, pytest.mark.more, pytest.mark.timeout(600)]

VARIANTS = "support.tasks.hub_variants"


def assert_all_match(jobs: dict[object, Job], folder: Path) -> None:
    others = {key: outcome for key, outcome in run_jobs(jobs, folder).items() if outcome.kind != MATCHES}
    assert not others, "\n".join(f"{key}: {outcome.detail}" for key, outcome in others.items())


def test_matrix_is_as_documented(tmp_path: Path) -> None:
    outcomes = run_jobs(list_cells(), tmp_path)
    assert not (failures := describe_failures(outcomes)), failures
    required = [(row, column) for row in ROWS for column in ("all-reduce", "full shard")]
    required += [(row, "tensor 2") for row in ROWS if row != "resnet"]
    required += [(row, "pipeline 2") for row in ("llama", "gpt2", "vit")]
    assert not {cell: outcomes[cell] for cell in required if outcomes[cell].kind != MATCHES}
    assert insert_table(PAGE.read_text(), outcomes) == PAGE.read_text(), "run `make model-matrix`"


def test_activation_checkpointing_works_with_default_cache(tmp_path: Path) -> None:
    cells = [(row, "all-reduce") for row in ROWS] + [("llama", column) for column in COLUMNS]
    cells += [("t5", "full shard"), ("resnet", "full shard"), ("resnet", "pipeline 2")]
    jobs: dict[object, Job] = {cell: list_cells()[cell] for cell in cells}
    jobs["prefix"] = Job("llama", StrategyConfig(), entrypoint=f"{VARIANTS}:build_with_prefix")
    for key, job in jobs.items():
        jobs[key] = replace(job, strategy=replace(job.strategy, activation_checkpointing=True))
    assert_all_match(jobs, tmp_path)


def test_layer_drop_works_under_all_reduce(tmp_path: Path) -> None:
    job = Job("sgd", StrategyConfig(), replicas=2, entrypoint=f"{VARIANTS}:build_with_layer_drop")
    accumulated = replace(job, name="adamw", strategy=StrategyConfig(accumulate=2), microbatches=2)
    assert_all_match({"sgd": job, "adamw": replace(job, name="adamw"), "accumulated": accumulated}, tmp_path)


def test_stream_of_padded_texts_works_under_every_plan(tmp_path: Path) -> None:
    entrypoint = f"{VARIANTS}:build_with_stream"
    assert_all_match({name: Job("llama", config, entrypoint=entrypoint) for name, config in COLUMNS.items()}, tmp_path)


def test_privacy_trains_all_but_batch_normalization(tmp_path: Path) -> None:
    private = StrategyConfig(privacy=Privacy(noise_multiplier=1.0, max_grad_norm=1.0))
    jobs = {row: Job(row, private) for row in ROWS}
    outcomes = run_jobs(jobs, tmp_path)
    assert not (failures := describe_failures(outcomes)), failures
    assert [row for row, outcome in outcomes.items() if outcome.kind != TRAINS] == ["resnet"]


def test_generate_in_a_pipeline_is_refused(tmp_path: Path) -> None:
    run = RunConfig(entrypoint=f"{VARIANTS}:build_with_generation", strategy=COLUMNS["pipeline 2"])
    with Ranks(tmp_path, run, 2) as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit()
        output = ranks.output(0) + ranks.output(1)
    assert "generate() needs the whole model" in output and "weight_decay" not in output
