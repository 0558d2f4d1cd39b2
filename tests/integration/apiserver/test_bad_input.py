"""Tests that an invalid job is rejected at apply time where possible, and otherwise explained in a condition."""

from __future__ import annotations

import json
from typing import Any

import pytest

from support.harness.apiserver import ApiServer
from support.harness.cluster import job
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server

REFUSED = {
    "an unknown field": ({"wrkers": 2}, 'unknown field "spec.wrkers"'),
    "a wrong type": ({"workers": "many"}, "spec.workers"),
    "no workers": ({"workers": 0}, "greater than or equal to 1"),
    "both command and entrypoint": ({"entrypoint": "a:b"}, "exactly one of entrypoint"),
    "a name that the runtime sets": ({"env": [{"name": "RANK", "value": "1"}]}, "spec.env sets a name"),
    "a command with a precision": ({"strategy": {"precision": "bf16"}}, "need spec.entrypoint"),
    "a command with a seed": ({"seed": 7}, "spec.seed applies only to"),
    "a command with an evaluation": ({"evaluation": {"everySteps": 10}}, "spec.evaluation applies only to"),
    "no size and no claim": ({"checkpoint": {"volume": {}}}, "exactly one of claimName"),
}


@pytest.mark.parametrize(("spec", "expected"), REFUSED.values(), ids=REFUSED.keys())
def test_refused_at_apply_time(server: ApiServer, spec: dict[str, Any], expected: str) -> None:
    manifest = job("bad", namespace="team", image="trainer:1", command=["python", "train.py"], **spec)
    with pytest.raises(AssertionError) as refusal:
        server.kubectl("apply", "-f", "-", text=json.dumps(manifest))
    assert expected in str(refusal.value)


async def test_read_only_claim(harness: OperatorHarness) -> None:
    harness.start_operator()
    spec = {"accessModes": ["ReadOnlyMany"], "resources": {"requests": {"storage": "64Mi"}}}
    metadata = {"name": "frozen", "namespace": "team"}
    harness.server.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec})
    await harness.submit("reads", checkpoint={"volume": {"claimName": "frozen"}})

    async def is_refused() -> bool:
        return (await harness.driver.job("reads")).get("status", {}).get("state") == "ClaimUnusable"

    await harness.driver.until(is_refused)
