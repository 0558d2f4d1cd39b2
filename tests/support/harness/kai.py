"""Runs the real KAI scheduler and its binder as processes beside an API server on this machine."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from dev.cluster.paths import current_paths
from dev.ports import allocate_ports
from support.harness.apiserver import ServerProcess
from support.harness.control_plane import find_release


@contextmanager
def run_kai(kubeconfig: Path, folder: Path) -> Iterator[None]:
    """Install KAI's CRDs and `default-queue` with an unlimited quota, run KAI, and remove all that afterwards."""
    release, (scheduler, binder) = find_release("DISTTRAIN_KAI_RELEASE", "kai-scheduler", "kai-binder")
    crds = str(release / "deployments/kai-scheduler/crds")
    metrics_port, plugin_port = allocate_ports(2)
    options = {
        scheduler: [f"--listen-address=127.0.0.1:{metrics_port}", f"--plugin-server-port={plugin_port}"],
        binder: ["--metrics-bind-address=0", "--health-probe-bind-address=0"],
    }
    processes = [
        ServerProcess(["env", f"KUBECONFIG={kubeconfig}", str(program), *flags], folder / f"{program.name}.log")
        for program, flags in options.items()
    ]

    def kubectl(*args: str, text: str = "") -> None:
        command = [str(current_paths().bin / "kubectl"), f"--kubeconfig={kubeconfig}", *args]
        subprocess.run(command, input=text, text=True, timeout=180, check=True)

    try:
        kubectl("apply", "--server-side", "-f", crds)
        kubectl("wait", "--for=condition=Established", "--timeout=120s", "-f", crds)
        queues = [_make_queue("parent"), _make_queue("default-queue", parentQueue="parent")]
        kubectl("create", "-f", "-", text=yaml.safe_dump_all(queues))
        for process in processes:
            process.start()
        yield
    finally:
        for process in processes:
            process.kill()
        kubectl("delete", "--ignore-not-found", "-f", crds)


def _make_queue(name: str, **spec: Any) -> dict[str, Any]:
    spec["resources"] = {kind: {"quota": -1, "limit": -1, "overQuotaWeight": 1} for kind in ("cpu", "gpu", "memory")}
    return {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": name}, "spec": spec}
