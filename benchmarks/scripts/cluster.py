"""What the benchmarks that run the Trainer script on the local two-node cluster share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from shutil import which

from dev import access
from dev.cluster import local
from dev.cluster.paths import current_paths
from tests.support.harness.cluster import Cluster

FILES = ("benchmarks/scripts/trainer_script.py", "benchmarks/scripts/workload.py", "benchmarks/recovery/step_log.py")
"""The script and the modules that it imports."""


@contextmanager
def create_namespace(name: str) -> Iterator[Cluster]:
    """Create an empty namespace and delete it afterwards. Raises SystemExit on any other than the two-node cluster."""
    environment = access.environment()
    paths = current_paths()
    if Path(environment["KUBECONFIG"]) != paths.kubeconfig or len(local.node_names(paths)) < 2:
        raise SystemExit("This benchmark needs the local cluster with two nodes. Run `make install NODES=2`.")
    cluster = Cluster(paths.kubeconfig, name, which("kubectl", path=environment["PATH"]) or "kubectl")
    cluster.kubectl("delete", "namespace", name, "--ignore-not-found", timeout=180)
    cluster.kubectl("create", "namespace", name)
    try:
        yield cluster
    finally:
        cluster.kubectl("delete", "namespace", name, "--wait=false")


def delete_jobs(cluster: Cluster) -> None:
    """Delete all jobs and claims, and wait until no pod is left that could slow down the next run."""
    cluster.kubectl("delete", "dtj,pods,pvc", "--all", timeout=180)
