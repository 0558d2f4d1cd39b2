"""Tests `spec.preflight` between real pods."""

from __future__ import annotations

import pytest

from support.harness.cluster import Cluster, job

pytestmark = [pytest.mark.cluster, pytest.mark.more, pytest.mark.timeout(600)]


def test_healthy_job_passes(cluster: Cluster) -> None:
    cluster.apply(job("preflight", workers=2, args=["--epochs", "1"], preflight={}))
    train = cluster.job("preflight")
    train.wait("PreflightPassed")
    train.wait("Succeeded")
    (condition,) = (c for c in train.status["conditions"] if c["type"] == "PreflightPassed")
    assert "all-reduce between 2 pods" in condition["message"]
    assert train.status["incarnation"] == 1
