"""Runs a case as a JobSet, with torchrun or NVRx's launcher in each pod. README.md explains the settings."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.faults import jobs
from benchmarks.faults.cases import Case
from benchmarks.jobset import NAME_LABEL, configure_jobset
from benchmarks.recovery.systems.torchrun import SEPARATE_STORES
from benchmarks.scripts.cluster import create_namespace
from dev import install
from dev.cluster import addresses, local, network, toolchain
from dev.cluster.paths import current_paths
from dev.cluster.versions import JOBSET
from disttrain_contract.paths import CHECKPOINT_MOUNT
from disttrain_operator.manifests.pod import DEFAULT_REQUESTS
from support.harness.cluster import Cluster, Job, Wire, trainer_image

HANG_SECONDS = 120
"""disttrain's default limit for a rank that waits."""
JOIN_SECONDS = 30
"""How long a launcher waits for the other pods. By default, it would wait for five or ten minutes."""
MAX_RESTARTS = 3
"""JobSet's limit. Each restart is one more chance to leave a faulty node."""
SHORT_TOLERATION_SECONDS = 10
"""With Kubernetes' default of 300 s, a lost node would cost five minutes more."""
NVRX_VERSION = "0.7.1"
NVRX_FOLDER = Path("/var/tmp/disttrain-bench-nvrx")
_NVRX_DEPENDENCIES = ("defusedxml", "grpcio", "httpx", "nvidia-ml-py", "protobuf")
_INDEX = "batch.kubernetes.io/job-completion-index"


class JobSetJob(Job):
    """A JobSet, with as much of the status of a DistTrainJob as it has."""

    @property
    def selector(self) -> str:
        return f"{NAME_LABEL}={self.name}"

    @property
    def status(self) -> Wire:
        status = (self.cluster.get("jobset", self.name) or {}).get("status", {})
        state = {"Completed": "Succeeded", "Failed": "Failed"}.get(status.get("terminalState"), "Running")
        # A Job completes only once all its pods have ended, and a pod on a dead node never does.
        conditions = (each for job in self.cluster.list("jobs") for each in job["status"].get("conditions", ()))
        if state == "Running" and any(each["type"] == "SuccessCriteriaMet" for each in conditions):
            state = "Succeeded"
        return status | {"state": state, "incarnation": status.get("restarts", 0) + 1}

    def list_members(self) -> list[Wire]:
        return sorted(self.pods().values(), key=lambda pod: int(pod["metadata"]["labels"][_INDEX]))


@dataclass(frozen=True)
class JobSet:
    """JobSet, which recreates all pods if one is lost, or if a restart by the launcher has not helped.

    Attributes:
        uses_nvrx: Whether the launcher is NVRx's `ft_launcher` instead of torchrun.
        toleration_seconds: How long a pod stays on a node that is not ready. Kubernetes' default is 300 s.
    """

    uses_nvrx: bool = False
    toleration_seconds: int | None = None

    def build_arguments(self, case: Case) -> tuple[str, ...]:
        return "/code/rival_script.py", "plain", f"--steps={case.steps}"

    def submit(self, cluster: Cluster, case: Case, nodes: Sequence[str]) -> Job:
        name = cluster.namespace
        volume, claim = jobs.build_checkpoint_volume(case), f"{name}-checkpoints"
        cluster.apply(jobs.build_claim(claim, **volume), self._build_manifest(name, case, nodes, claim))
        return JobSetJob(cluster, name)

    def _build_command(self, name: str, case: Case) -> list[str]:
        launcher = ["torch.distributed.run"]
        if self.uses_nvrx:
            launcher = [
                "nvidia_resiliency_ext.fault_tolerance.launcher", f"--ft-rank-heartbeat-timeout={HANG_SECONDS}",
                "--ft-workload-check-interval=1", "--workers-stop-timeout=1",
            ]  # fmt: skip
        # After a lost node, the new pod must wait until the survivor has noticed the loss.
        join_seconds = JOIN_SECONDS + (HANG_SECONDS if case.is_node_lost else 0)
        options = [
            f"--nnodes={case.workers}", "--nproc-per-node=1", "--max-restarts=1",
            "--monitor-interval=0.1", "--rdzv-backend=c10d", f"--rdzv-endpoint={name}-w-0-0.{name}:29400",
            f"--rdzv-conf=is_host=$((GROUP_RANK == 0)),read_timeout={JOIN_SECONDS},join_timeout={join_seconds}",
        ]  # fmt: skip
        if case.workers == 1:  # The name of the pod may still point to its predecessor.
            options = ["--standalone", "--max-restarts=1", "--monitor-interval=0.1"]
        script = [*self.build_arguments(case), *jobs.build_options(name, case), f"--timeout-seconds={HANG_SECONDS}"]
        script += ["--heartbeats"] if self.uses_nvrx else []
        return ["sh", "-c", " ".join(["exec python -m", *launcher, *options, *script])]

    def _build_manifest(self, name: str, case: Case, nodes: Sequence[str], claim: str) -> Wire:
        variables = {"OMP_NUM_THREADS": "1", **({"PYTHONPATH": "/nvrx"} if self.uses_nvrx else SEPARATE_STORES)}
        index = {"name": "GROUP_RANK", "valueFrom": {"fieldRef": {"fieldPath": f"metadata.labels['{_INDEX}']"}}}
        container = {
            "name": "trainer",
            "image": trainer_image(),
            "command": self._build_command(name, case),
            "env": [*jobs.ENV, index, *({"name": key, "value": value} for key, value in variables.items())],
            "resources": {"requests": DEFAULT_REQUESTS},
            "volumeMounts": [
                *jobs.MOUNTS,
                {"name": "checkpoints", "mountPath": str(CHECKPOINT_MOUNT)},
                {"name": "nvrx", "mountPath": "/nvrx", "readOnly": True},
            ],
        }
        pod = jobs.build_placement({NAME_LABEL: name}, case, nodes) | {
            "containers": [container],
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 2,  # The script has nothing left to save.
            "volumes": [
                *jobs.VOLUMES,
                {"name": "checkpoints", "persistentVolumeClaim": {"claimName": claim}},
                {"name": "nvrx", "hostPath": {"path": str(NVRX_FOLDER), "type": "DirectoryOrCreate"}},
            ],
        }
        if (seconds := self.toleration_seconds) is not None:
            taints = (f"node.kubernetes.io/{name}" for name in ("unreachable", "not-ready"))
            short = {"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}
            pod["tolerations"] = [*pod.get("tolerations", ()), *({"key": key, **short} for key in taints)]
        job = {"parallelism": case.workers, "completions": case.workers, "backoffLimit": 0, "template": {"spec": pod}}
        if (
            case.workers == 1 or case.is_node_lost
        ):  # A Job fails only once its pods have ended, which they never do on a dead node.
            job |= {"backoffLimit": MAX_RESTARTS, "podReplacementPolicy": "TerminatingOrFailed"}
        spec = {
            "failurePolicy": {"maxRestarts": MAX_RESTARTS},
            "replicatedJobs": [{"name": "w", "template": {"spec": job}}],
        }
        return {"apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet", "metadata": {"name": name}, "spec": spec}


def _run_in_image(cluster: Cluster, *command: str) -> str:
    """Return the output of a command that runs as root in the trainer image, with `NVRX_FOLDER` at /nvrx."""
    container = {"name": "install", "image": trainer_image(), "command": command, "securityContext": {"runAsUser": 0}}
    container["volumeMounts"] = [{"name": "nvrx", "mountPath": "/nvrx"}]
    volumes = [{"name": "nvrx", "hostPath": {"path": str(NVRX_FOLDER)}}]
    spec = {"restartPolicy": "Never", "containers": [container], "volumes": volumes}
    cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "install"}, "spec": spec})
    cluster.until(f"{command} succeeds", lambda: cluster.get("pod", "install")["status"]["phase"] == "Succeeded", 120)
    output = cluster.kubectl("logs", "install").stdout
    cluster.kubectl("delete", "pod", "install")
    return output.strip()


def _install_nvrx(cluster: Cluster) -> None:
    """Install and compile NVRx in a folder that the pods mount, so that all systems run in the same image."""
    shutil.rmtree(NVRX_FOLDER, ignore_errors=True)
    NVRX_FOLDER.mkdir()
    version = _run_in_image(cluster, "python", "-c", "import platform; print(platform.python_version())")
    uv = [str(Path(sys.executable).with_name("uv")), "pip", "install", "--quiet", "--directory=/"]
    uv += [f"--python={sys.executable}", f"--target={NVRX_FOLDER}"]
    subprocess.run([*uv, f"--python-version={version}", *_NVRX_DEPENDENCIES], check=True)
    # No wheel matches the image, but the launcher uses none of the compiled modules.
    wheel = ("--no-deps", "--python-version=3.12", "--python-platform=x86_64-manylinux_2_39")
    subprocess.run([*uv, *wheel, f"nvidia-resiliency-ext=={NVRX_VERSION}"], check=True)
    _run_in_image(cluster, "python", "-m", "compileall", "-q", "/nvrx")


@contextmanager
def install_jobset(log: Path) -> Iterator[Cluster]:
    """Add JobSet to the local cluster, and remove it afterwards. Yield a namespace. JobSet's output goes to `log`."""
    toolchain.ensure(current_paths(), (JOBSET,))
    with ExitStack() as stack:
        cluster = stack.enter_context(create_namespace("bench-rivals"))
        objects, command = configure_jobset(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        manifests = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        cluster.kubectl("apply", "--server-side", "-f", "-", text=manifests)
        stack.callback(cluster.kubectl, "delete", "--wait=false", "-f", "-", text=manifests)
        cluster.until("JobSets are served", lambda: cluster.kubectl("get", "jobsets", check=False).returncode == 0)
        command = [*network.inside(addresses.CONTROL_PLANE_NAMESPACE), *command, f"--kubeconfig={cluster.kubeconfig}"]
        output = stack.enter_context(log.open("w"))
        controller = stack.enter_context(subprocess.Popen(command, stdout=output, stderr=output))
        stack.callback(controller.kill)
        stack.callback(shutil.rmtree, NVRX_FOLDER, ignore_errors=True)
        yield cluster


@contextmanager
def _spread_operator(cluster: Cluster) -> Iterator[None]:
    """Run one replica of the operator on each node.

    The scheduler prefers the emptier nodes. If the free node held more replicas than the faulty one, every restart of a
    rival would return to the faulty node.
    """
    system = Cluster(cluster.kubeconfig, install.NAMESPACE, cluster.kubectl_path)
    replicas = system.kubectl("get", "deployment/disttrain", "--output=jsonpath={.spec.replicas}").stdout
    try:
        system.kubectl("scale", "deployment/disttrain", "--replicas=0")
        system.kubectl("delete", "pods", "--selector=app.kubernetes.io/component=operator")
        system.kubectl("scale", "deployment/disttrain", f"--replicas={len(local.node_names(current_paths()))}")
        system.kubectl("rollout", "status", "deployment/disttrain", timeout=180)
        yield
    finally:
        system.kubectl("scale", "deployment/disttrain", f"--replicas={replicas}")


@contextmanager
def install_rivals(log: Path) -> Iterator[None]:
    """Do the same as `install_jobset`, install NVRx too, and give all nodes the same load."""
    with install_jobset(log) as cluster, _spread_operator(cluster):
        _install_nvrx(cluster)
        yield
