"""Runs the real scheduler and controllers next to a test's API server, with nodes that have no kubelet."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from dev.cluster import toolchain
from dev.cluster.paths import current_paths
from dev.cluster.versions import Tool
from support.harness.apiserver import ApiServer


def build_tools(*tools: Tool) -> list[Path]:
    """Return the programs. The first call on a machine compiles them, which takes about ten minutes."""
    paths = current_paths()
    with (paths.root / "go-build.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if toolchain.missing(paths, tools):
            toolchain.ensure(paths, tools)
    return [paths.tool(tool.name, tool.version) for tool in tools]


def find_release(variable: str, *names: str) -> tuple[Path, list[Path]]:
    """Return the folder that a variable names and these programs from PATH. Skip the test if any is missing."""
    folder = os.environ.get(variable)
    programs = [Path(path) for name in names if (path := shutil.which(name))]
    if not folder or len(programs) < len(names):
        pytest.skip(
            f"needs {' and '.join(names)} on PATH, and the unpacked source archive of its release in {variable}"
        )
    return Path(folder), programs


def run_scheduler(server: ApiServer, folder: Path, *flags: str) -> AbstractContextManager[None]:
    return _run(server, folder, "kube-scheduler", *flags)


def run_controllers(server: ApiServer, folder: Path, *names: str) -> AbstractContextManager[None]:
    """Run some controllers of kube-controller-manager, such as `disruption`."""
    controllers = ",".join(f"{name}-controller" for name in names)
    return _run(server, folder, "kube-controller-manager", f"--controllers={controllers}")


@contextmanager
def _run(server: ApiServer, folder: Path, program: str, *flags: str) -> Iterator[None]:
    """Run a program of the API server's own release."""
    path = Path(server.api.command[0]).with_name(program)
    command = [str(path), f"--kubeconfig={server.kubeconfig('admin')}", "--leader-elect=false", "--secure-port=0"]
    with (folder / f"{program}.log").open("wb") as log:
        process = subprocess.Popen([*command, *flags], stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait(20)


def create_node(server: ApiServer, name: str, cpu: str) -> None:
    """Create a ready node with the given CPU capacity."""
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}}
    server.kubectl("create", "-f", "-", text=json.dumps(node))
    capacity = {"cpu": cpu, "memory": "8Gi", "pods": "10", "ephemeral-storage": "10Gi"}
    ready = [{"type": "Ready", "status": "True", "reason": "KubeletReady", "message": ""}]
    status = json.dumps({"status": {"capacity": capacity, "allocatable": capacity, "conditions": ready}})
    server.kubectl("patch", "node", name, "--subresource=status", "--type=merge", "-p", status)
    server.kubectl("patch", "node", name, "--type=merge", "-p", '{"spec": {"taints": null}}')
