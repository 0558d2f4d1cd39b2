"""Tests the fields that configure the runtime for a command, and how they reach the ranks."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain.sdk.check import check
from disttrain_operator.parsing.observe import parse_job
from support.api_objects import job

VOLUME = {"volume": {"size": "1Gi"}}


@pytest.mark.parametrize(
    "spec",
    [
        {"checkpoint": VOLUME | {"everySteps": 5, "keep": 1}},
        {"checkpoint": VOLUME | {"remote": "s3://bucket/runs"}},
        {"checkpoint": VOLUME | {"resume": "Always"}},
    ],
)
def test_command_accepts_runtime_features(spec: dict[str, Any]) -> None:
    assert check(job(**spec)) == []


@pytest.mark.parametrize(
    ("recovery", "expected"), [({}, True), ({"fromMemory": True}, True), ({"fromMemory": False}, False)]
)
def test_recovery_from_memory_is_an_opt_out(recovery: dict[str, Any], expected: bool) -> None:
    assert parse_job(job(recovery=recovery)).run.recovers_from_memory is expected


def test_task_may_switch_off_memory() -> None:
    task = job(entrypoint="digits.task:build", recovery={"fromMemory": False})
    del task["spec"]["command"]
    assert check(task) == []


def test_rules_opt_in_to_failing_on_nan() -> None:
    default = parse_job(job()).run
    assert (default.fails_on_non_finite, default.instrumentation) == (False, "Full")
    rules = [{"onReason": "NonFinite", "action": "Fail"}]
    config = parse_job(job(recovery={"rules": rules}, instrumentation="Observe")).run
    assert (config.fails_on_non_finite, config.instrumentation) == (True, "Observe")


def test_task_cannot_switch_off_instrumentation() -> None:
    task = job(entrypoint="digits.task:build", instrumentation="None")
    del task["spec"]["command"]
    assert "spec.instrumentation applies only to a command" in str(check(task))


def test_only_explicit_checkpoint_settings_are_recorded() -> None:
    assert parse_job(job(checkpoint=VOLUME | {"keep": 3, "async": True})).spec.checkpoint_settings == ()
    assert parse_job(job(checkpoint=VOLUME | {"everySteps": 5})).spec.checkpoint_settings == ("everySteps",)
