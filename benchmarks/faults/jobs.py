"""Runs one case in an empty namespace of the local cluster, and keeps the job's status, events and logs."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Protocol

from benchmarks.faults import injection
from benchmarks.faults.cases import Case
from benchmarks.faults.outcomes import Outcome, measure_steps, summarize_status
from benchmarks.recovery import step_log
from benchmarks.recovery.faults import InjectionError
from dev import access
from dev.cluster.render import SIZED_CLASS
from disttrain_contract import labels
from disttrain_contract.paths import CHECKPOINT_MOUNT
from support.harness.cluster import CODE_VOLUME, Cluster, Job, Wire, job, run_torchrun, trainer_image

SHARED_CLAIM = "bench"
"""The claim with the step log and the marker files. It stays writable while the job's own volume is frozen."""
TIMEOUT_SECONDS = 900
POLL_SECONDS = 3.0
POD_ENV = [
    {"name": "BENCH_NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
    {"name": "BENCH_POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}},
]
ENV = [{"name": "BENCH_FAULTS", "value": "/bench"}, *POD_ENV]
VOLUMES = [*CODE_VOLUME["volumes"], {"name": "bench", "persistentVolumeClaim": {"claimName": SHARED_CLAIM}}]
MOUNTS = [*CODE_VOLUME["volumeMounts"], {"name": "bench", "mountPath": "/bench"}]


def upload_scripts(cluster: Cluster) -> None:
    """Create the ConfigMap of `CODE_VOLUME`."""
    files = [*Path(__file__).with_name("scripts").glob("*.py"), step_log.__file__]
    cluster.kubectl("create", "configmap", "code", *(f"--from-file={file}" for file in files))


def clear_node_records(node: str = "--all") -> None:
    """Clear the records of a node or of all nodes, so that later jobs do not avoid them."""
    command = [sys.executable, "-m", "disttrain.cli.main", "nodes", "clear", node]
    access.run(command, access.environment(), quiet=True)


def build_options(name: str, case: Case) -> list[str]:
    """Return the script's arguments that do not affect its result."""
    return [f"--compute-seconds={case.compute_seconds}", f"--output-dir={CHECKPOINT_MOUNT}/{name}/out"]


def build_spread(pod_labels: Mapping[str, str]) -> Wire:
    """Return the fields of a pod spec with which the pods that have these labels prefer separate nodes."""
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": pod_labels}}
    spread = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "podAffinityTerm": term}]}
    return {"affinity": {"podAntiAffinity": spread}}


def build_placement(pod_labels: Mapping[str, str], case: Case, nodes: Sequence[str]) -> Wire:
    """Return the fields of a pod spec that spread the pods of a case over `nodes`, or over all nodes."""
    pod = build_spread(pod_labels)
    if nodes:
        selector = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}]}
        required = {"nodeSelectorTerms": [selector]}
        pod["affinity"]["nodeAffinity"] = {"requiredDuringSchedulingIgnoredDuringExecution": required}
    if nodes and case.workers == 1:
        first = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [nodes[0]]}]}
        preferred = [{"weight": 100, "preference": first}]
        pod["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] = preferred
    if case.inject is not injection.drain_node:
        pod["tolerations"] = [{"key": "node.kubernetes.io/unschedulable", "operator": "Exists"}]
    return pod


def build_checkpoint_volume(case: Case) -> dict[str, str]:
    """Return `spec.checkpoint.volume`. Only a volume with a file system of its own can be frozen."""
    return {"size": "256Mi"} | ({"storageClassName": SIZED_CLASS} if case.inject is injection.freeze_volume else {})


def build_claim(name: str, size: str, **fields: str) -> Wire:
    """Return a claim that several pods can mount."""
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": size}}, **fields}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}


class System(Protocol):
    """A way to run a case on the cluster."""

    def build_arguments(self, case: Case) -> tuple[str, ...]:
        """Return the script with the arguments on which its result depends."""

    def submit(self, cluster: Cluster, case: Case, nodes: Sequence[str]) -> Job:
        """Create the job. It is named after the namespace, because a drain selects pods in all namespaces."""


class Disttrain:
    """A DistTrainJob, whose only recovery setting is `resumeLoops` for a loop."""

    def build_arguments(self, case: Case) -> tuple[str, ...]:
        return f"/code/{case.client}_script.py", case.program, f"--steps={case.steps}"

    def submit(self, cluster: Cluster, case: Case, nodes: Sequence[str]) -> Job:
        name = cluster.namespace
        manifest = job(
            name,
            workers=case.workers,
            command=["python", *self.build_arguments(case), *build_options(name, case)],
            recovery={"resumeLoops": True} if case.client == "loop" else {},
            checkpoint={"volume": build_checkpoint_volume(case)},
            env=ENV,
            volumes=VOLUMES,
            volumeMounts=MOUNTS,
            template={"spec": build_placement({labels.JOB: name}, case, nodes)},
        )
        cluster.apply(manifest)
        return cluster.job(name)


def run_control(cluster: Cluster, system: System, case: Case) -> str:
    """Return the digest of the system's script under plain torchrun, without faults and sleeps."""
    return run_torchrun(cluster, trainer_image(), *system.build_arguments(case), ranks=case.workers)


def choose_victim(train: Job, folder: Path, steps: step_log.StepLog, node: str | None) -> injection.Victim:
    """Return a worker that has a node to itself: the worker on `node` if that is given, and preferably rank 1."""
    pods = train.list_members()
    nodes = [pod["spec"]["nodeName"] for pod in pods]
    for rank in (*range(1, len(pods)), 0):
        if nodes.count(nodes[rank]) == 1 and node in (None, nodes[rank]):
            metadata = pods[rank]["metadata"]
            return injection.Victim(
                train, folder, rank, steps.pid(rank), metadata["name"], metadata["uid"], nodes[rank]
            )
    raise InjectionError(f"the workers are on {nodes}. Check that the other nodes are ready and not avoided.")


class JobWatcher:
    """Waits for a job, and follows the log of each pod, because the log is deleted with the pod."""

    def __init__(self, train: Job, output: Path, cancelled: threading.Event) -> None:
        self._job, self._output, self._cancelled = train, output, cancelled
        self._deadline = time.monotonic() + TIMEOUT_SECONDS
        self._followers: dict[str, subprocess.Popen[bytes]] = {}

    def wait(self, is_done: Callable[[], bool] = lambda: False) -> bool:
        """Return True as soon as `is_done` is true, or False when the job has ended or its time is up."""
        while time.monotonic() < self._deadline and not self._cancelled.wait(POLL_SECONDS):
            self._follow_new_pods()
            if self._job.status.get("state") in ("Succeeded", "Failed"):
                break
            if is_done():
                return True
        return False

    def close(self) -> None:
        """Write the status and the events, and finish the logs."""
        for follower in self._followers.values():
            with suppress(subprocess.TimeoutExpired):
                follower.wait(10)
            follower.kill()
            follower.wait()
        (self._output / "status.json").write_text(json.dumps(self._job.status, indent=1))
        events = self._job.cluster.kubectl("get", "events", "--sort-by=.metadata.creationTimestamp", check=False)
        (self._output / "events.txt").write_text(events.stdout)

    def _follow_new_pods(self) -> None:
        for name, pod in self._job.pods().items():
            uid = pod["metadata"]["uid"]
            if uid not in self._followers and pod["status"]["phase"] != "Pending":
                command = self._job.cluster.build_command("logs", "--follow", "--timestamps", name)
                with (self._output / f"{len(self._followers)}-{name}-{pod['spec']['nodeName']}.log").open("w") as log:
                    self._followers[uid] = subprocess.Popen(command, stdout=log, stderr=log)


def run_case(
    cluster: Cluster,
    system: System,
    case: Case,
    control: str,
    output: Path,
    nodes: Sequence[str] = (),
    cancelled: threading.Event | None = None,
) -> Outcome:
    """Run the job to its end.

    Args:
        cluster: A namespace with the scripts.
        system: Creates the job.
        case: The program and its fault.
        control: The result of `run_control`.
        output: An empty directory for the status, the events and the logs.
        nodes: The nodes that the job may use, of which the first gets the fault. By default, any node may get it.
        cancelled: Ends the wait early, so that an interrupted run still reverts its fault.
    """
    cluster.apply(build_claim(SHARED_CLAIM, "16Mi"))
    train, folder = system.submit(cluster, case, nodes), injection.find_volume_path(cluster, SHARED_CLAIM)
    steps, victim = step_log.StepLog(folder / "steps.log"), None
    with ExitStack() as stack:
        watcher = JobWatcher(train, output, cancelled or threading.Event())
        stack.callback(shutil.copytree, folder, output / SHARED_CLAIM)
        stack.callback(watcher.close)
        if case.inject and watcher.wait(lambda: steps.refresh().latest_step >= case.fault_step):
            victim = choose_victim(train, folder, steps, nodes[0] if nodes else None)
            stack.enter_context(case.inject(victim))
        watcher.wait()
    digests = {digest for log in output.glob("*.log") for digest in re.findall(r"digest=(\w+)", log.read_text())}
    return Outcome(
        has_occurred=(folder / injection.OCCURRED).exists(),
        has_same_weights=digests == {control},
        victim_rank=victim.rank if victim else None,
        victim_node=victim.node if victim else None,
        is_node_faulty=case.is_node_faulty,
        **summarize_status(train.status),
        **measure_steps(steps.refresh().records, case.fault_step),
    )
