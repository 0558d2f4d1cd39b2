"""Tests the manifests of examples/servers/README.md on a real API server, in a restricted namespace."""

from __future__ import annotations

import json
from functools import partial

import pytest

from disttrain_operator.kube.kinds import PODS, Raw
from support.documentation import ROOT, read_manifests
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server


async def test_manifests_are_accepted_and_select_their_pods(harness: OperatorHarness) -> None:
    manifests = read_manifests(ROOT / "examples" / "servers" / "README.md")
    harness.start_operator()
    for manifest in manifests.values():
        dry_run = "none" if manifest["kind"] == "DistTrainJob" else "server"
        # Pod Security only warns about a Deployment.
        options = ("-n=team", f"--dry-run={dry_run}", "--validate=strict", "--warnings-as-errors")
        harness.server.kubectl("create", "-f", "-", *options, text=json.dumps(manifest))
    pods = {"reward": manifests["Deployment/reward"]["spec"]["template"]}
    for job in ("with-sidecar", "with-service"):
        pods[job] = await harness.driver.until(partial(harness.driver.api.get, PODS, "team", f"{job}-1"))

    (sidecar,) = (each for each in pods["with-sidecar"]["spec"]["initContainers"] if each["name"] == "reward")
    assert sidecar["restartPolicy"] == "Always" and "startupProbe" in sidecar

    def select(labels: Raw) -> list[str]:
        return [name for name, pod in pods.items() if labels.items() <= pod["metadata"]["labels"].items()]

    assert select(manifests["Service/reward"]["spec"]["selector"]) == ["reward"]
    for name, source, target in (
        ("trainers-to-reward", "with-service", "reward"),
        ("reward-to-trainers", "reward", "with-service"),
    ):
        policy = manifests[f"NetworkPolicy/{name}"]["spec"]
        assert select(policy["podSelector"]["matchLabels"]) == [target]
        assert select(policy["ingress"][0]["from"][0]["podSelector"]["matchLabels"]) == [source]
