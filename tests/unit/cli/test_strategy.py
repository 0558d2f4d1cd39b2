"""Tests the options for `spec.strategy`, its rules for a command, and what the CLI says about it."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from disttrain.cli.render import advice, formatting
from disttrain.sdk.check import check
from disttrain.sdk.job import Job
from disttrain_contract.combinations import script_errors
from disttrain_contract.messages import Progress, StrategyReport
from disttrain_contract.step_times import StepTimes
from disttrain_operator.manifests.status import to_wire
from disttrain_operator.parsing.observe_spec import parse_strategy
from support.api_objects import job
from support.snapshots import make_job, make_pod, make_report, run_plan, running

POWER_SGD = {"compression": {"method": "powerSGD"}}


def test_options_set_the_strategy(cli):
    options = "--compression topK,ratio=0.1,errorFeedback=false --synchronization diLoCo,everySteps=20"
    result = cli("run", "--local", "--dry-run", "-o", "json", *options.split(), "--", "python", "train.py")
    assert json.loads(result.out)["spec"]["strategy"] == {
        "compression": {"method": "topK", "ratio": 0.1, "errorFeedback": False},
        "synchronization": {"method": "diLoCo", "everySteps": 20},
    }


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--compression=powerSGD,4", "is not a method followed by fields"),
        ("--compression=zip", "spec.strategy.compression.method"),
        ("--compression=bf16,rank=4", "compression.rank is for powerSGD"),
        ("--synchronization=diLoCo,every=4", "spec.strategy.synchronization.every"),
    ],
)
def test_bad_option_is_refused(cli, option, message):
    result = cli("run", "--local", "--dry-run", option, "--", "python", "train.py")
    assert result.code == 2 and message in result.err


@pytest.mark.parametrize(
    "strategy",
    [
        {"parallelism": {"shard": "full"}},
        {"synchronization": {"method": "gossip"}},
        {"synchronization": {"method": "diLoCo", "fragments": 2}},
        {"synchronization": {"bucketMegabytes": 5}},
        {"maxGradNorm": 1.0},
    ],
)
def test_field_needs_an_entrypoint(strategy):
    (reason,) = script_errors(parse_strategy(strategy))
    assert [error.message for error in check(job(workers=2, strategy=strategy))] == [reason]


@pytest.mark.parametrize("spec", [{"instrumentation": "Observe"}, {"independentWorkers": True}])
def test_strategy_needs_a_session(spec):
    (error,) = check(job(strategy=POWER_SGD, **spec))
    assert "spec.strategy needs the instrumentation Full" in error.message


def test_local_task_gets_a_volume(cli, file):
    task = job(entrypoint="my.task:build")
    del task["spec"]["command"]
    assert (
        "volume"
        in json.loads(cli("run", "--local", "--dry-run", "-o", "json", "-f", file(task)).out)["spec"]["checkpoint"]
    )


def build_job(progress, **spec):
    pod = make_pod(0, replace(make_report(), progress=progress))
    status = run_plan(make_job(workers=1, status=running(), runs_task=False), pod).status
    return Job(job(**spec) | {"status": to_wire(status)})


def test_status_names_the_method_and_the_bytes():
    report = StrategyReport(method="powerSGD", sent_bytes_per_step=100, saved_bytes_per_step=800)
    text = formatting.format_strategy(build_job(Progress(step=3, strategy=report)))
    assert text == "powerSGD; each replica sends 100 B per step instead of 900 B"


@pytest.mark.parametrize(
    ("waits", "strategy", "is_suggested"),
    [((0.6, 0.7), {}, True), ((0.4, 0.4), {}, False), ((0.0, 5.0), {}, False), ((0.6, 0.7), POWER_SGD, False)],
)
def test_method_is_suggested_if_all_ranks_wait(waits, strategy, is_suggested):
    times = (StepTimes(rank=r, data_seconds=0.1, compute_seconds=0.9, wait_seconds=s) for r, s in enumerate(waits))
    suggestions = advice.for_job(build_job(Progress(step=30, step_times=tuple(times)), strategy=strategy))
    assert any("--compression powerSGD" in text for text in suggestions) == is_suggested
