"""An upgrade and a rollback of the chart cost a running job no step."""

from __future__ import annotations

import json

import pytest

from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, job
from support.helm import CHART, Helm

pytestmark = [pytest.mark.cluster, pytest.mark.more, pytest.mark.disruptive, pytest.mark.timeout(900)]

WAIT = ("--wait", "--timeout", "180s")


def test_upgrade_and_rollback_lose_no_step(cluster: Cluster, system: Cluster) -> None:
    helm = Helm(system.kubeconfig, system.namespace)
    revision = json.loads(helm("status", "disttrain", "--output", "json"))["version"]
    checkpoint = {"volume": {"size": "256Mi"}, "everySteps": 50}
    cluster.apply(
        job("train", workers=2, args=["--epochs", "9999"], checkpoint=checkpoint, recovery=SLOW_HANG_DETECTION)
    )
    train = cluster.job("train")
    train.wait_checkpoint(10)

    def list_operators() -> set[str]:
        pods = system.list("pods", "app.kubernetes.io/component=operator")
        return {pod["metadata"]["uid"] for pod in pods if pod["status"]["phase"] == "Running"}

    def change_release(*command: str) -> None:
        """Run helm, and check that the job is undisturbed and that the new operator recovers it."""
        operators, pods, before = list_operators(), train.uids(), train.status
        helm(*command, *WAIT)
        system.until("the old operators are gone", lambda: operators.isdisjoint(list_operators()), 120)
        train.wait_step(train.status["progress"]["step"] + 10)
        assert (train.uids(), train.status["incarnation"]) == (pods, before["incarnation"])

        def find_recovery() -> dict[str, object] | None:
            recovery = train.status["recovery"]
            is_new = recovery["count"] == before["recovery"]["count"] + 1
            return recovery["last"] if is_new and "recoverSeconds" in recovery["last"] else None

        cluster.kubectl("delete", "pod", "train-1", "--grace-period=0", "--force")
        recovery = cluster.until("the job has recovered", find_recovery, 180)
        assert (recovery["source"], recovery["lostSteps"]) == ("survivor", 0)

    try:
        change_release("upgrade", "disttrain", str(CHART), "--reuse-values", "--set", "podAnnotations.upgraded=yes")
    except BaseException:
        helm("rollback", "disttrain", str(revision), *WAIT)
        raise
    change_release("rollback", "disttrain", str(revision))
