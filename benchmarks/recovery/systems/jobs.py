"""Runs the workload on JobSet or a plain Indexed Job, the usual choices without a training operator.

The Job, garbage collector and JobSet controllers are real. The API server and the simulated kubelet are the same as for
disttrain. Each pod runs `torchrun_script.py` and uses the first pod's address for rendezvous.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from benchmarks.recovery.systems.base import RANKS, Run, stop_process_group
from benchmarks.recovery.systems.kubelet import COMPLETION_INDEX, address
from benchmarks.recovery.systems.server import NAMESPACE, api_server, delete_pod, find_missing_requirement, kubelet
from dev.cluster.paths import current_paths
from dev.ports import allocate_ports
from support.harness.agent_server import make_certificates
from support.harness.apiserver import ApiServer

JOBSET = Path.home() / ".cache" / "disttrain-bench" / "bin" / "jobset"
JOBSET_CRD = "config/components/crd/bases/jobset.x-k8s.io_jobsets.yaml"
RESTARTS = 1_000_000
PORT = 29400


def job_spec(run: Run, backoff_limit: int) -> dict[str, Any]:
    """Return the spec of an Indexed Job whose completion index is the rank."""
    variables = run.environment() | {"MASTER_ADDR": address(0), "MASTER_PORT": str(PORT), "WORLD_SIZE": str(RANKS)}
    field = {"fieldRef": {"fieldPath": f"metadata.annotations['{COMPLETION_INDEX}']"}}
    environment = [*({"name": k, "value": v} for k, v in variables.items()), {"name": "RANK", "valueFrom": field}]
    container = {
        "name": "trainer", "image": "none", "command": ["python", "-m", "benchmarks.recovery.systems.torchrun_script"],
        "env": environment, "securityContext": RESTRICTED,
    }  # fmt: skip
    pod = {"restartPolicy": "Never", "automountServiceAccountToken": False, "containers": [container]}
    return {
        "completions": RANKS, "parallelism": RANKS, "completionMode": "Indexed", "backoffLimit": backoff_limit,
        "template": {"metadata": {"labels": {"bench": "pod"}}, "spec": pod},
    }  # fmt: skip


RESTRICTED = {
    "allowPrivilegeEscalation": False, "runAsNonRoot": True, "runAsUser": 1000, "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}  # fmt: skip


class Job:
    """A plain Indexed Job. Failed pods are replaced individually after a back-off that starts at 10 s and doubles."""

    name = "job"

    def find_missing_requirement(self) -> str | None:
        return find_missing_requirement()

    @contextmanager
    def train(self, run: Run) -> Iterator[_RunningJob]:
        """Start the control plane and one Job."""
        with control_plane(run) as server:
            meta = {"name": "bench", "namespace": NAMESPACE}
            server.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": meta, "spec": job_spec(run, RESTARTS)})
            yield _RunningJob(server)


class JobSet:
    """JobSet with the Recreate strategy. A failed pod fails its Job at once, and all Jobs are recreated."""

    name = "jobset"

    def find_missing_requirement(self) -> str | None:
        return find_missing_requirement() or (
            None if JOBSET.exists() and _crd() else f"{JOBSET} is missing; see benchmarks/recovery/README.md"
        )

    @contextmanager
    def train(self, run: Run) -> Iterator[_RunningJob]:
        """Start the control plane, the JobSet controller and one JobSet."""
        crd = _crd()
        assert crd is not None
        with control_plane(run) as server, ExitStack() as stack:
            server.kubectl("apply", "--server-side", "-f", str(crd))
            server.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=60s")
            stack.enter_context(_controller(server, run))
            job = {"name": "w", "replicas": 1, "groupName": "default", "template": {"spec": job_spec(run, 0)}}
            spec = {
                "failurePolicy": {"maxRestarts": RESTARTS, "restartStrategy": "Recreate"}, "replicatedJobs": [job],
                "network": {"enableDNSHostnames": False},
                "successPolicy": {"operator": "All"}, "startupPolicy": {"startupPolicyOrder": "AnyOrder"},
            }  # fmt: skip
            meta = {"name": "bench", "namespace": NAMESPACE}
            server.apply({"apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet", "metadata": meta, "spec": spec})
            yield _RunningJob(server)


class _RunningJob:
    def __init__(self, server: ApiServer) -> None:
        self._server = server

    def last_recovery(self) -> Mapping[str, Any]:
        return {}

    def is_alive(self) -> bool:
        return True

    def delete_pod(self, rank: int, pid: int) -> None:
        """Force-delete the running pod with this completion index."""
        matches = self._server.kubectl(
            "get", "pods", "-n", NAMESPACE, "-l", f"{COMPLETION_INDEX}={rank}",
            "--field-selector=status.phase=Running", "-o", "name",
        )  # fmt: skip
        delete_pod(self._server, matches.split()[-1].removeprefix("pod/"))


@contextmanager
def control_plane(run: Run) -> Iterator[ApiServer]:
    """Start the API server, the two controllers that Jobs need, and the kubelet."""
    manager = [
        str(current_paths().bin / "kube-controller-manager"), "--leader-elect=false", "--secure-port=0",
        "--controllers=job-controller,garbage-collector-controller", "--kube-api-qps=200", "--kube-api-burst=400",
    ]  # fmt: skip
    with api_server(run) as server:
        config = f"--kubeconfig={server.kubeconfig('admin')}"
        with _program([*manager, config], run.folder / "controller-manager.log"), kubelet(server, run):
            yield server


@contextmanager
def _controller(server: ApiServer, run: Run) -> Iterator[None]:
    """Run the JobSet controller. It needs certificates, although its optional webhooks are not registered."""
    ports = allocate_ports(3)
    pem = make_certificates(run.folder).chain  # key and certificate in one file
    for purpose in ("webhook", "metrics"):
        (run.folder / purpose).mkdir()
        for name in ("tls.crt", "tls.key"):
            shutil.copy(pem, run.folder / purpose / name)
    config = run.folder / "jobset.yaml"
    config.write_text(
        "apiVersion: config.jobset.x-k8s.io/v1alpha1\nkind: Configuration\n"
        "leaderElection: {leaderElect: false}\ninternalCertManagement: {enable: false}\n"
        f"webhook: {{port: {ports[0]}, host: 127.0.0.1, certDir: {run.folder / 'webhook'}}}\n"
        f"metrics: {{bindAddress: '127.0.0.1:{ports[1]}', certDir: {run.folder / 'metrics'}}}\n"
        f"health: {{healthProbeBindAddress: '127.0.0.1:{ports[2]}'}}\n"
    )
    argv = [str(JOBSET), f"--config={config}", f"--kubeconfig={server.kubeconfig('admin')}"]
    with _program(argv, run.folder / "jobset.log"):
        yield


@contextmanager
def _program(argv: list[str], log: Path) -> Iterator[None]:
    with log.open("wb") as out:
        child = subprocess.Popen(argv, stdout=out, stderr=out, start_new_session=True)
    try:
        yield
    finally:
        stop_process_group(child)


def _crd() -> Path | None:
    """Return the JobSet CRD from the Go module that the controller was built from."""
    matches = sorted(JOBSET.parent.parent.glob(f"gopath/pkg/mod/sigs.k8s.io/jobset@*/{JOBSET_CRD}"))
    return matches[-1] if matches else None
