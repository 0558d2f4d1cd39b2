"""Finds a node that a test can disturb without disturbing the operator."""

from __future__ import annotations

from dataclasses import replace

from dev import install
from support.harness.cluster import Cluster


def find_node_without_leader(cluster: Cluster) -> str:
    """Return the last node on which the leading operator does not run."""

    def find_leader_node() -> str | None:  # The chart may just have been upgraded.
        holder = (system.get("lease", "disttrain") or {"spec": {}})["spec"].get("holderIdentity") or ""
        pods = [pod for pod in system.list("pods") if "deletionTimestamp" not in pod["metadata"]]
        return next((pod["spec"]["nodeName"] for pod in pods if holder.startswith(pod["metadata"]["name"])), None)

    system = replace(cluster, namespace=install.NAMESPACE)
    leader_node = system.until("an operator holds the lease", find_leader_node)
    return max(name for node in cluster.list("node") if (name := node["metadata"]["name"]) != leader_node)
