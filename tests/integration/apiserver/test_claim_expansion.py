"""Tests the expansion of claims with the real admission plugins and the chart's permissions."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import CheckpointProblem, Progress
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server


async def test_full_claim_grows_if_its_class_allows(
    harness: OperatorHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kubectl = harness.server.kubectl
    monkeypatch.setenv("DISTTRAIN_MAX_CLAIM_SIZE", "3Gi")
    harness.start_operator()
    problem = CheckpointProblem(step=2, reason="DiskFull", message="full", needed_bytes=4 << 30)
    report = Report(incarnation=1, state=AgentState.RUNNING, progress=Progress(step=2), checkpoint_problem=problem)
    for name, event, size in (("grows", "is being expanded", "3Gi"), ("fixed", "support resize", "1Gi")):
        storage_class = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": name},
            "provisioner": "example.com/disk",
            "allowVolumeExpansion": name == "grows",
        }
        (tmp_path / "class.json").write_text(json.dumps(storage_class))
        kubectl("apply", "-f", str(tmp_path / "class.json"))
        agents = await harness.run_job(name, checkpoint={"volume": {"size": "1Gi", "storageClassName": name}})
        claim = (f"pvc/{name}-checkpoints", "-n", "team")
        bound = {"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}}
        kubectl("patch", *claim, "--subresource=status", "-p", json.dumps(bound))
        agents[0].send_report(report)
        await harness.driver.until(lambda text=event: text in kubectl("get", "events", "-n", "team"))
        assert kubectl("get", *claim, "-o", "jsonpath={.spec.resources.requests.storage}") == size
        kubectl("delete", "storageclass", name)
