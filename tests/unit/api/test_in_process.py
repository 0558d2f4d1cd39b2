"""Tests `spec.recovery.inProcess`: the fields that it allows in a command job, and how it reaches the ranks."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain.sdk.check import check
from disttrain_operator.kube.observe import parse_job
from disttrain_operator.manifests.run import build_run_config
from support.api_objects import job

IN_PROCESS = {"inProcess": True}
VOLUME = {"volume": {"size": "1Gi"}}


@pytest.mark.parametrize(
    "spec",
    [
        {"checkpoint": VOLUME | {"everySteps": 5, "keep": 1}},
        {"checkpoint": VOLUME | {"remote": "s3://bucket/runs"}},
        {"checkpoint": VOLUME | {"resume": "Always"}},
        {"drill": [{"fault": "kill-rank"}]},
    ],
)
def test_command_needs_in_process_for_runtime_features(spec: dict[str, Any]) -> None:
    assert "spec.recovery.inProcess" in str(check(job(**spec)))
    assert check(job(**spec, recovery=IN_PROCESS)) == []


def test_torchrun_is_refused() -> None:
    assert "cannot be combined with torchrun" in str(check(job(command=["torchrun", "a.py"], recovery=IN_PROCESS)))


@pytest.mark.parametrize("enabled", [False, True])
def test_operator_passes_the_field_to_the_ranks(enabled: bool) -> None:
    parsed = parse_job(job(recovery={"inProcess": enabled}))
    assert parsed.spec.reports_steps == build_run_config(parsed).recovers_in_process == enabled
