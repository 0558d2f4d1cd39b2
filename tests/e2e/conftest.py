"""The cluster layer: an installed operator and a namespace for each test."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from dev.access import environment

from support.harness.cluster import RUN_ID, RUN_LABEL, Cluster, fresh_namespaces


@pytest.fixture(scope="session")
def kubectl_path() -> str:
    found = shutil.which("kubectl", path=environment()["PATH"])
    if found is None:
        pytest.fail("kubectl is missing: run `make cluster-up`, which installs it")
    return found


@pytest.fixture(scope="session", autouse=True)
def no_leftovers(kubeconfig: Path, kubectl_path: str) -> None:
    """Jobs of a run that was killed would train beside ours for hours."""
    other_runs = f"{RUN_LABEL},{RUN_LABEL}!={RUN_ID}"
    Cluster(kubeconfig, "default", kubectl_path).kubectl("delete", "namespaces", "-l", other_runs, "--wait=false")


@pytest.fixture
def cluster(kubeconfig: Path, kubectl_path: str) -> Iterator[Cluster]:
    """A fresh namespace."""
    yield from fresh_namespaces(kubeconfig, kubectl_path, "t")


@pytest.fixture
def elsewhere(kubeconfig: Path, kubectl_path: str) -> Iterator[Cluster]:
    """Another fresh namespace."""
    yield from fresh_namespaces(kubeconfig, kubectl_path, "u")


@pytest.fixture
def system(request: pytest.FixtureRequest, kubeconfig: Path, kubectl_path: str) -> Cluster:
    """The operator's namespace."""
    assert request.node.get_closest_marker("disruptive"), "Mark a test that disturbs the operator as `disruptive`."
    return Cluster(kubeconfig, "disttrain-system", kubectl_path)
