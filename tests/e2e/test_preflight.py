"""Tests `spec.preflight` between real pods."""

from __future__ import annotations

import pytest

from support.harness.cluster import Cluster, job

pytestmark = pytest.mark.cluster


def test_healthy_job_passes(cluster: Cluster) -> None:
    cluster.apply(job("preflight", workers=2, args=["--epochs", "1"], preflight={}))
    train = cluster.job("preflight")
    train.wait("Succeeded")
    cluster.wait_event("preflight", "PreflightPassed")
    (event,) = (e for e in cluster.events("preflight") if e["reason"] == "PreflightPassed")
    assert "all-reduce between 2 pods" in event["message"]
    assert train.status["incarnation"] == 1
