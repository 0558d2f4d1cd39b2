"""The API server and simulated kubelet that the Kubernetes-based systems share."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.recovery.systems.base import Run, run_python, source_path
from dev.access import REPOSITORY

sys.path.insert(0, str(REPOSITORY / "tests"))  # Makes the `support` package importable.

from support.harness import apiserver
from support.harness.apiserver import ApiServer

NAMESPACE = "team"


def find_missing_requirement() -> str | None:
    """Return why the API server cannot run, or None. `make cluster-up` builds its binaries."""
    return apiserver.find_missing_binaries()


@contextmanager
def api_server(run: Run) -> Iterator[ApiServer]:
    """Run an API server with a temporary etcd."""
    with apiserver.run_server(run.folder) as server:
        yield server


@contextmanager
def kubelet(server: ApiServer, run: Run) -> Iterator[None]:
    """Run the simulated kubelet."""
    url = f"https://127.0.0.1:{server.port}"
    argv = ["-m", "benchmarks.recovery.systems.kubelet", url, "admin-token", NAMESPACE, str(run.folder)]
    with run_python(argv, {"PYTHONPATH": source_path()}, run.folder / "kubelet.log"):
        yield


def delete_pod(server: ApiServer, name: str) -> None:
    """Force-delete a pod without a grace period."""
    server.kubectl("delete", "pod", name, "-n", NAMESPACE, "--force", "--grace-period=0", "--wait=false")
