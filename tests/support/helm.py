"""Helpers for tests of the Helm chart: finding and running helm, and selecting rendered objects."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from dev.cluster.paths import REPOSITORY, current_paths
from disttrain.sdk.connection import connect
from disttrain.sdk.transport import Request

CHART = REPOSITORY / "helm" / "disttrain"
IMAGE = "--set=image.tag=dev"
"""The chart cannot be installed without an image, even where no pod will run."""

Objects = list[dict[str, Any]]
Render = Callable[..., Objects]


def require_helm() -> Path:
    """Return the helm of the local cluster or the one on PATH. Without either, the test fails instead of skipping."""
    path = shutil.which("helm", path=f"{current_paths().bin}{os.pathsep}{os.environ['PATH']}")
    if path is None:
        pytest.fail("helm is missing: run `make cluster-up`, which installs it, or put it on PATH", pytrace=False)
    return Path(path)


def of_kind(objects: Objects, *kinds: str) -> Objects:
    """Return the objects of the given kinds."""
    return [obj for obj in objects if obj["kind"] in kinds]


def get_one(objects: Objects, kind: str, suffix: str = "") -> dict[str, Any]:
    """Return the only object of a kind whose name ends with `suffix`."""
    (match,) = [obj for obj in of_kind(objects, kind) if obj["metadata"]["name"].endswith(suffix)]
    return match


@dataclass(frozen=True)
class Helm:
    """Runs helm and API requests against one namespace of one cluster."""

    kubeconfig: Path
    namespace: str

    def __call__(self, *args: str, fails: bool = False) -> str:
        """Run helm and return its stdout, or assert that it fails and return its stderr."""
        env = {"PATH": os.environ["PATH"], "HOME": os.environ.get("HOME", "/"), "KUBECONFIG": str(self.kubeconfig)}
        command = [require_helm(), *args, "--namespace", self.namespace]
        process = subprocess.run(command, capture_output=True, text=True, env=env, check=False, timeout=200)
        assert (process.returncode != 0) == fails, process.stderr + process.stdout
        return process.stderr if fails else process.stdout

    def request(self, method: str, path: str, **options: Any) -> Any:
        """Send a request to the API server and return the response body."""
        return connect(self.kubeconfig)[0].send(Request(method=method, path=path, **options)).body

    def read_secret(self, name: str) -> dict[str, Any]:
        """Return the data of a Secret in the namespace."""
        return dict(self.request("GET", f"/api/v1/namespaces/{self.namespace}/secrets/{name}")["data"])
