"""Unchanged hub models train what a plain loop trains, or are refused before the first step."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import RunConfig
from disttrain_contract.exits import ExitCode
from disttrain_contract.strategy import StrategyConfig
from support.harness.gloo_ranks import Ranks
from support.scenarios.hub_jobs import STRATEGIES, Job, assert_all_match

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("preloaded_transformers")]

VARIANTS = "support.tasks.hub_variants"


def test_activation_checkpointing_works_with_default_cache(tmp_path: Path) -> None:
    cells = [(name, "all-reduce") for name in ("gpt2", "t5", "whisper", "vit", "lora")] + [("t5", "full shard")]
    cells += [("llama", plan) for plan in STRATEGIES]
    jobs: dict[object, Job] = {(name, plan): Job(name, STRATEGIES[plan]) for name, plan in cells}
    for plan, split in (("all-reduce", "replicas"), ("full shard", "replicas"), ("pipeline 2", "microbatches")):
        jobs["resnet", plan] = Job("resnet", STRATEGIES[plan], **{split: 2})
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
    assert_all_match(
        {name: Job("llama", config, entrypoint=entrypoint) for name, config in STRATEGIES.items()}, tmp_path
    )


def test_generate_in_a_pipeline_is_refused(tmp_path: Path) -> None:
    run = RunConfig(entrypoint=f"{VARIANTS}:build_with_generation", strategy=STRATEGIES["pipeline 2"])
    with Ranks(tmp_path, run, 2) as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit()
        output = ranks.output(0) + ranks.output(1)
    assert "generate() needs the whole model" in output and "weight_decay" not in output
