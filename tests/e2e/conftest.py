"""Fixtures for the end-to-end tests, which need a cluster with the operator installed. Each test gets a namespace."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.access import environment
from disttrain.cli import main
from support.harness.cluster import RUN_ID, RUN_LABEL, Cluster, fresh_namespaces
from support.harness.project import Project
from support.suppressed_errors import record_from_output


@pytest.fixture(scope="session")
def kubectl_path() -> str:
    path = shutil.which("kubectl", path=environment()["PATH"])
    if path is None:
        pytest.fail("kubectl is missing: run `make cluster-up`, which installs it")
    return path


@pytest.fixture(scope="session", autouse=True)
def delete_stale_namespaces(kubeconfig: Path, kubectl_path: str) -> None:
    """Delete the namespaces of earlier test runs. The jobs of a killed run would otherwise train for hours."""
    other_runs = f"{RUN_LABEL},{RUN_LABEL}!={RUN_ID}"
    Cluster(kubeconfig, "default", kubectl_path).kubectl("delete", "namespaces", "-l", other_runs, "--wait=false")


@pytest.fixture
def cluster(kubeconfig: Path, kubectl_path: str) -> Iterator[Cluster]:
    """A fresh namespace."""
    for namespace in fresh_namespaces(kubeconfig, kubectl_path, "t"):
        yield namespace
        record_from_output(namespace.read_job_output())


@pytest.fixture
def other_cluster(kubeconfig: Path, kubectl_path: str) -> Iterator[Cluster]:
    """Another fresh namespace."""
    for namespace in fresh_namespaces(kubeconfig, kubectl_path, "u"):
        yield namespace
        record_from_output(namespace.read_job_output())


@pytest.fixture
def project(cluster: Cluster, tmp_path: Path) -> Project:
    """An empty directory in which the CLI runs."""
    return Project(cluster, tmp_path)


@pytest.fixture
def system(request: pytest.FixtureRequest, kubeconfig: Path, kubectl_path: str) -> Iterator[Cluster]:
    """The operator's namespace. Its node records are cleared afterwards, or later tests would avoid a lost node."""
    assert request.node.get_closest_marker("disruptive"), "Mark a test that disturbs the operator as `disruptive`."
    yield Cluster(kubeconfig, "disttrain-system", kubectl_path)
    main.run(["nodes", "clear", "--all", f"--kubeconfig={kubeconfig}"])
