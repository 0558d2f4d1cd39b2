"""Runs the real Volcano scheduler as a process beside an API server on this machine."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from support.harness.apiserver import ApiServer, ServerProcess
from support.harness.control_plane import find_release


@contextmanager
def run_volcano(server: ApiServer, folder: Path) -> Iterator[None]:
    """Install Volcano's CRDs and default queues, run its scheduler, and remove all that afterwards.

    The scheduler has the configuration of Volcano's chart, with the action `preempt` added.
    """
    release, (scheduler,) = find_release("DISTTRAIN_VOLCANO_RELEASE", "vc-scheduler")
    crd_folder = release / "config/crd/volcano/bases"
    chart_files = release / "installer/helm/chart/volcano/config"
    # The CRDs of Volcano's own jobs are large, and only its controllers use them.
    crds = [f"--filename={path}" for path in sorted(crd_folder.iterdir()) if not path.name.startswith("batch.")]
    settings = yaml.safe_load((chart_files / "volcano-scheduler.conf").read_text())
    settings["actions"] += ", preempt"
    config = folder / "config" / "scheduler.conf"  # The scheduler reloads it whenever a file in its folder changes.
    config.parent.mkdir()
    config.write_text(yaml.safe_dump(settings))
    flags = f"--kubeconfig={server.kubeconfig('admin')}", f"--scheduler-conf={config}", "--leader-elect=false"
    process = ServerProcess(["env", f"DEBUG_SOCKET_DIR={folder}", str(scheduler), *flags], folder / "volcano.log")
    try:
        server.kubectl("apply", "--server-side", *crds)
        server.kubectl("wait", "--for=condition=Established", "--timeout=55s", *crds)
        for name in ("root", "default"):
            _create_queue(server, name)
        process.start()
        yield
    finally:
        process.kill()
        server.kubectl("delete", "--ignore-not-found", *crds)


def _create_queue(server: ApiServer, name: str) -> None:
    """Create a queue and open it, as Volcano's controller would."""
    queue = {"apiVersion": "scheduling.volcano.sh/v1beta1", "kind": "Queue", "metadata": {"name": name}}
    server.apply(queue | {"spec": {"weight": 1}})
    state = '{"status": {"state": "Open"}}'
    server.kubectl("patch", "queues.scheduling.volcano.sh", name, "--subresource=status", "--type=merge", "-p", state)
