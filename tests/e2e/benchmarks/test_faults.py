"""Tests that a loop with default settings survives a fault that a restart of its ranks does not heal.

The job and the fault come from `make bench NAME=faults`. They need two nodes of the local cluster.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.faults import jobs
from benchmarks.faults.cases import FAULTS
from dev.cluster import local
from dev.cluster.paths import current_paths
from support.harness.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive]


def test_job_leaves_node_that_computes_nan(cluster: Cluster, tmp_path: Path) -> None:
    paths = current_paths()
    if cluster.kubeconfig != paths.kubeconfig or len(local.node_names(paths)) < 2:
        pytest.skip("two nodes of the local cluster are needed: make cluster-up NODES=2")
    case = replace(FAULTS["nan-node"], steps=40, fault_step=10)
    system = jobs.Disttrain()
    jobs.upload_scripts(cluster)
    jobs.clear_node_records()
    try:
        outcome = jobs.run_case(cluster, system, case, jobs.run_control(cluster, system, case), tmp_path)
    finally:
        jobs.clear_node_records()

    assert outcome.state == "Succeeded", cluster.describe()
    assert outcome.has_occurred
    assert outcome.has_same_weights
    assert not outcome.has_started_over
    # The response is not checked, because the first new pod may already be on another node.
    assert (outcome.recoveries[-1]["class"], outcome.recoveries[-1]["verdict"]) == ("NonFinite", "Node")
    assert not outcome.blamed_healthy_nodes
    assert (outcome.victim_node, "Confirmed") in outcome.node_failures
