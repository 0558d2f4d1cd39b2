"""Drives a real cluster with kubectl, as a user does. Every wait has a timeout and prints diagnostics when it expires.

Reads that are polled use the API directly, because each kubectl process costs about 0.1 s of CPU time.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from dev.access import environment, image
from dev.cluster.node import ctr
from dev.cluster.paths import Paths
from dev.demo.__main__ import select_job_target
from disttrain.sdk.connection import connect
from disttrain.sdk.errors import NotFound, Refused, Unreachable
from disttrain.sdk.transport import Request, Transport
from disttrain_contract import labels, names
from disttrain_contract.paths import BUNDLE_PYTHON

Wire = dict[str, Any]
PYTHON = str(BUNDLE_PYTHON)
API_PATHS = {
    "dtj": "/apis/disttrain.dev/v1alpha1/namespaces/{namespace}/disttrainjobs",
    "jobs": "/apis/batch/v1/namespaces/{namespace}/jobs",
    "jobset": "/apis/jobset.x-k8s.io/v1alpha2/namespaces/{namespace}/jobsets",
    "lease": "/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases",
    "node": "/api/v1/nodes",
    "pdb": "/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets",
    "pod": "/api/v1/namespaces/{namespace}/pods",
    "pods": "/api/v1/namespaces/{namespace}/pods",
    "pvc": "/api/v1/namespaces/{namespace}/persistentvolumeclaims",
    "events": "/api/v1/namespaces/{namespace}/events",
    "resourcequota": "/api/v1/namespaces/{namespace}/resourcequotas",
    "service": "/api/v1/namespaces/{namespace}/services",
}
WAIT_SECONDS = 600
"""The default limit of a wait, which only a failing test reaches.

Pods without a CPU request get little time beside the local tests. Their first import of torch has taken 82 s.
"""
SLOW_HANG_DETECTION = {"hangTimeoutSeconds": 30}
"""A `spec.recovery` for tests that count recoveries. Parallel tests can starve a rank for some seconds."""
CODE_VOLUME = {
    "volumes": [{"name": "code", "configMap": {"name": "code"}}],
    "volumeMounts": [{"name": "code", "mountPath": "/code"}],
}
"""The fields of a spec that mount the ConfigMap `code` at /code."""
DUMP_RANKS = """
import os, time
from pathlib import Path
from disttrain_runtime.rank import heartbeat
pages = [f for f in Path("/proc/1/fd").iterdir() if os.readlink(f).startswith("/memfd:rank")]
pages = list({p.stat().st_ino: p for p in pages if p.stat().st_size >= heartbeat.PAGE}.values())
for page in pages:
    os.truncate(page, heartbeat.PAGE)
for process in Path("/proc").glob("[0-9]*"):
    if process.name != "1" and "/memfd:rank" in (process / "maps").read_text():
        os.kill(int(process.name), heartbeat.STACK_SIGNAL)
time.sleep(0.5)
for page in pages:
    data = page.read_bytes()
    print(heartbeat.read_heartbeat(bytearray(data[: heartbeat.PAGE])))
    print(data[heartbeat.PAGE :].decode(errors="replace"))
"""
"""A script for a worker pod that prints the heartbeat and the stack of each rank."""
SIGNAL_RANK = """
import os, signal, sys
from disttrain_runtime.agent.ranks.rank_lookup import find_ranks
ranks = {found.rank: found.pid for found in find_ranks(1)}
if not ranks:
    sys.exit("no rank runs here")
rank = int(sys.argv[2]) if sys.argv[2:] else min(ranks)
print("rank", rank, flush=True)
os.kill(ranks[rank], signal.Signals[sys.argv[1]])
"""
"""A script for a worker pod that sends a signal, such as SIGKILL, to the given rank or else to the pod's first one."""
WAIT_FOR_CHECKPOINT = """
import pathlib, sys, time
import disttrain_runtime.agent.ranks.rank_lookup  # Steps would pass during a later import.
while not any(pathlib.Path(sys.argv[3]).glob("step-*")):
    time.sleep(0.02)
"""
"""A prefix for SIGNAL_RANK that waits for the first checkpoint in the directory that the third argument names."""
PACED_TASK = """
import dataclasses, time
import digits.task
from disttrain_runtime import Task

def build() -> Task:
    task = digits.task.build(epochs=100_000)

    def loss(outputs, targets):
        time.sleep(0.05)
        return task.loss(outputs, targets)

    return dataclasses.replace(task, loss=loss)
"""


@dataclass(frozen=True)
class Cluster:
    """One namespace of a cluster."""

    kubeconfig: Path
    namespace: str
    kubectl_path: str = "kubectl"

    def build_command(self, *args: str) -> tuple[str, ...]:
        return (self.kubectl_path, "--kubeconfig", str(self.kubeconfig), "-n", self.namespace, *args)

    def kubectl(
        self, *args: str, text: str | None = None, check: bool = True, timeout: float = 60
    ) -> subprocess.CompletedProcess[str]:
        command = self.build_command(*args)
        result = subprocess.run(command, input=text, capture_output=True, text=True, timeout=timeout)
        if check and result.returncode != 0:
            raise AssertionError(f"{' '.join(command)}: {result.stderr.strip() or result.stdout.strip()}")
        return result

    def apply(self, *objects: Wire) -> None:
        self.kubectl("apply", "-f", "-", text=json.dumps({"apiVersion": "v1", "kind": "List", "items": list(objects)}))

    def get(self, kind: str, name: str) -> Wire | None:
        try:
            return self._read(kind, f"/{name}")
        except NotFound:
            return None

    def list(self, kind: str, selector: str = "") -> list[Wire]:
        return self._read(kind, labelSelector=selector)["items"]

    def read_log(self, pod: str) -> str:
        """Return a worker's log, which is empty until its container has started."""
        try:
            return self._read("pod", f"/{pod}/log", container=names.CONTAINER)
        except Refused:
            return ""

    def _read(self, kind: str, suffix: str = "", **query: str) -> Any:
        path = API_PATHS[kind].format(namespace=self.namespace) + suffix
        request = Request(method="GET", path=path, query=query)
        try:
            return _connect(self.kubeconfig).send(request).body
        except Unreachable:  # The server may have just closed an idle connection of the pool.
            return _connect(self.kubeconfig).send(request).body

    def pods(self, job: str) -> dict[str, Wire]:
        return {p["metadata"]["name"]: p for p in self.list("pods", f"disttrain.dev/job={job}")}

    def events(self, name: str) -> list[Wire]:
        return self._read("events", fieldSelector=f"involvedObject.name={name}")["items"]

    def wait_event(self, name: str, *reasons: str, timeout: float = WAIT_SECONDS) -> None:
        """Wait for an Event with one of these reasons. Events are written after the status."""

        def check() -> set[str]:
            return {e["reason"] for e in self.events(name)} & set(reasons)

        self.until(f"an event of {name}: {' or '.join(reasons)}", check, timeout)

    def until(self, what: str, check: Callable[[], Any], timeout: float = WAIT_SECONDS, every: float = 0.2) -> Any:
        """Poll until `check` returns a true value, and return that value."""
        deadline, result = time.monotonic() + timeout, None
        while time.monotonic() < deadline:
            if result := check():
                return result
            time.sleep(every)
        raise AssertionError(f"not within {timeout:.0f} s: {what}\n{self.describe()}")

    def describe(self) -> str:
        """Return diagnostics for a failed test: objects, job statuses, events, and worker logs and stacks."""
        parts = [self.kubectl("get", "dtj,pods,pvc", "-o", "wide", check=False).stdout]
        parts += [json.dumps(j.get("status"), indent=1) for j in self.list("dtj")]
        parts += [self.kubectl("get", "events", check=False).stdout[-3000:]]
        parts += [f"---- {name}\n{self._describe_worker(name)}" for name in self._running_workers()]
        return "\n".join(parts)

    def read_job_output(self) -> str:
        """Return the instrumentation's message for each job, and the logs of all workers that can still be read."""
        messages = '-o=jsonpath={range .items[*]}{.status.instrumentation.message}{"\\n"}{end}'
        output = ""
        for command in (("get", "dtj", messages), ("logs", "-l", "disttrain.dev/job", "--tail=-1", "--ignore-errors")):
            with suppress(subprocess.TimeoutExpired):  # The test may have stopped a node.
                result = subprocess.run(self.build_command(*command), capture_output=True, timeout=20)
                output += result.stdout.decode(errors="replace")
        return output

    def _running_workers(self) -> Iterator[str]:
        for pod in self.list("pods", "disttrain.dev/job"):
            if pod.get("status", {}).get("phase") == "Running":
                yield pod["metadata"]["name"]

    def _describe_worker(self, pod: str) -> str:
        """Return the end of a pod's log and the stacks of its ranks, which are the only evidence of a hang."""
        logs = self.kubectl("logs", pod, "--tail=30", check=False)
        log = logs.stdout + logs.stderr
        try:
            dump = self.kubectl("exec", pod, "--", PYTHON, "-c", DUMP_RANKS, check=False, timeout=20)
        except subprocess.TimeoutExpired:
            return log
        return f"{log}\n{dump.stdout}{dump.stderr}"

    def job(self, name: str) -> Job:
        return Job(self, name)


@dataclass(frozen=True)
class Job:
    """One DistTrainJob."""

    cluster: Cluster
    name: str

    @property
    def status(self) -> Wire:
        current = self.cluster.get("dtj", self.name)
        return (current or {}).get("status") or {}

    def condition(self, kind: str) -> Wire:
        return next((c for c in self.status.get("conditions", []) if c["type"] == kind), {})

    def warning(self, kind: str) -> Wire:
        return next((w for w in self.status.get("warnings", []) if w["type"] == kind), {})

    def wait(self, kind: str, status: str = "True", timeout: float = WAIT_SECONDS) -> Wire:
        def check() -> Wire | None:
            current, failed = self.condition(kind), self.condition("Failed")
            if current.get("status") == status:
                return current
            # Failed is final, so waiting any longer is pointless.
            if kind != "Failed" and failed.get("status") == "True":
                raise AssertionError(f"{self.name} failed: {failed['message']}\n{self.cluster.describe()}")
            return None

        return self.cluster.until(f"{self.name}: {kind}={status}", check, timeout)

    def wait_state(self, *states: str, timeout: float = WAIT_SECONDS) -> str:
        return self.cluster.until(
            f"{self.name}: state in {states}", lambda: (s := self.status.get("state")) in states and s, timeout
        )

    def wait_step(self, step: int, timeout: float = WAIT_SECONDS) -> int:
        return self.cluster.until(
            f"{self.name}: step {step}",
            lambda: (s := self.status.get("progress", {}).get("step", 0)) >= step and s,
            timeout,
        )

    def wait_checkpoint(self, step: int, timeout: float = WAIT_SECONDS) -> Wire:
        def check() -> Wire | None:
            current = self.status.get("checkpoint", {}).get("lastCommitted")
            return current if current and current["step"] >= step else None

        return self.cluster.until(f"{self.name}: checkpoint of step {step}", check, timeout)

    def wait_recovery(self, earlier: int) -> Wire:
        """Return the last recovery, once there are more than `earlier` and training has made a new step."""

        def check() -> Wire | None:
            recovery = self.status.get("recovery", {})
            is_complete = recovery.get("count", 0) > earlier and "recoverSeconds" in recovery["last"]
            return recovery["last"] if is_complete else None

        return self.cluster.until(f"{self.name}: recovery {earlier + 1}", check, 300)

    def drain(self, worker: int) -> str:
        """Evict one worker with `kubectl drain`, and return the node that it has left."""
        node = self.pods()[f"{self.name}-{worker}"]["spec"]["nodeName"]
        selector = f"--pod-selector={labels.JOB}={self.name},{labels.WORKER_INDEX}={worker}"
        try:
            self.cluster.kubectl("drain", node, "--delete-emptydir-data", selector, timeout=200)
        finally:
            self.cluster.kubectl("uncordon", node)
        return node

    @property
    def selector(self) -> str:
        return f"{labels.JOB}={self.name}"

    def pods(self) -> dict[str, Wire]:
        return {pod["metadata"]["name"]: pod for pod in self.cluster.list("pods", self.selector)}

    def list_members(self) -> list[Wire]:
        """Return the pods that train, in the order of their ranks."""
        pods = self.pods()
        return [pods[f"{self.name}-{index}"] for index in self.status["members"]]

    def uids(self) -> dict[str, str]:
        return {n: p["metadata"]["uid"] for n, p in self.pods().items()}

    def kill_rank(self, rank: int, worker: int) -> None:
        """Kill a rank just after the first checkpoint.

        The script starts with the pod and waits there, because hundreds of steps pass during one kubectl call.
        """

        def is_running() -> bool:
            pod = self.cluster.get("pod", f"{self.name}-{worker}") or {}
            return pod.get("status", {}).get("phase") == "Running"

        self.cluster.until(f"{self.name}-{worker} runs", is_running, 180)
        directory = f"/checkpoints/{self.name}/checkpoints"
        kill = [PYTHON, "-c", WAIT_FOR_CHECKPOINT + SIGNAL_RANK, "SIGKILL", str(rank), directory]
        # The agent writes that launcher when it starts, which may be after the pod is Running.
        self.sh(worker, f"until [ -x {PYTHON} ]; do sleep 0.1; done; {shlex.join(kill)}", timeout=240)

    def sh(self, worker: int, script: str, timeout: float = 60) -> str:
        """Run a shell line in a worker's container."""
        return self.cluster.kubectl("exec", f"{self.name}-{worker}", "--", "sh", "-c", script, timeout=timeout).stdout

    def patch(self, spec: Wire) -> None:
        self.cluster.kubectl("patch", "dtj", self.name, "--type=merge", "-p", json.dumps({"spec": spec}))

    def wait_logs(self, worker: int, *expected: str, timeout: float = WAIT_SECONDS) -> str:
        """Return a worker's log once it contains all these strings.

        The last lines may arrive after the job has ended. A short job can even end before the kubelet has reported
        its container as started, and until then the request is refused.
        """

        def check() -> str | None:
            log = self.cluster.read_log(f"{self.name}-{worker}")
            return log if all(part in log for part in expected) else None

        return self.cluster.until(f"{self.name}-{worker} prints {expected}", check, timeout)


@cache
def _connect(kubeconfig: Path) -> Transport:
    return connect(kubeconfig)[0]


@cache
def trainer_image() -> str:
    """Return the name of the trainer image in the cluster under test."""
    return image("trainer", environment())


@cache
def demo_image() -> str:
    """Return the image of the demo's job, which is the only one that `make test` builds for jobs."""
    return image(select_job_target(), environment())


def job(name: str, *, namespace: str | None = None, **spec: Any) -> Wire:
    """Return a DistTrainJob manifest. Without a command or an entrypoint, it trains the digits example."""
    spec.setdefault("image", trainer_image())
    if "command" not in spec and "entrypoint" not in spec:
        spec["entrypoint"] = "digits.task:build"
    meta = {"name": name} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": meta, "spec": spec}


def create_endless_job(cluster: Cluster, name: str, pod_spec: Wire | None = None, **spec: Any) -> Job:
    """Create a job that trains the digits example until it is deleted. Each step sleeps, to leave the cores free."""
    code = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "paced"}, "data": {"task.py": PACED_TASK}}
    mounts = {
        "volumes": [{"name": "paced", "configMap": {"name": "paced"}}],
        "containers": [{"name": "trainer", "volumeMounts": [{"name": "paced", "mountPath": "/opt/disttrain/paced"}]}],
    }
    cluster.apply(code, job(name, entrypoint="paced.task:build", template={"spec": mounts | (pod_spec or {})}, **spec))
    return cluster.job(name)


def remove_pods(train: Job, pods: list[Wire]) -> None:
    """Remove pods as a power failure would. Even a forced deletion alone lets an agent store its snapshot."""
    paths, names = Paths.from_env(environment()), [pod["metadata"]["name"] for pod in pods]

    def send_signal(name: str, *, check: bool) -> None:
        for pod in pods:
            container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
            command = [*ctr(paths, pod["spec"]["nodeName"]), "tasks", "kill", f"--signal={name}", container]
            subprocess.run(command, check=check)

    try:
        send_signal("SIGSTOP", check=True)
        train.cluster.kubectl("delete", "pod", *names, "--force", "--grace-period=0", "--wait=false")
    finally:
        send_signal("SIGKILL", check=False)  # The kubelet may have been faster.


def run_torchrun(cluster: Cluster, image_name: str, *command: str, path: str = "", ranks: int = 2) -> str:
    """Return the digest of an undisturbed run in a plain pod that has `CODE_VOLUME`."""
    security = {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}}
    container: Wire = {
        "name": "torchrun",
        "image": image_name,
        "command": [f"{path}torchrun", f"--nproc-per-node={ranks}", *command, "--output-dir=/tmp/out"],
        "env": [{"name": "USER", "value": "user"}, {"name": "HOME", "value": "/tmp"}],
        "volumeMounts": [{"name": "code", "mountPath": "/code"}],
        "resources": {"requests": {"cpu": "100m"}},  # Without a request, it gets no time beside running jobs.
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    volumes = [{"name": "code", "configMap": {"name": "code"}}]
    spec = {"restartPolicy": "Never", "securityContext": security, "containers": [container], "volumes": volumes}
    cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "reference"}, "spec": spec})
    cluster.until(
        "torchrun ends", lambda: cluster.get("pod", "reference")["status"]["phase"] in ("Succeeded", "Failed"), 300
    )
    log = cluster.kubectl("logs", "reference").stdout
    digests = set(re.findall(r"digest=(\w+)", log))
    assert len(digests) == 1, log
    return digests.pop()


def python(code: str) -> list[str]:
    """Return a command that runs Python code. It starts quickly, because it does not import torch."""
    return ["python", "-u", "-c", code]


RUN_LABEL = "disttrain.dev/test-run"
RUN_ID = os.environ.get("PYTEST_XDIST_TESTRUNUID") or uuid.uuid4().hex
"""Value of RUN_LABEL on the namespaces of this pytest run. All xdist workers share it."""


def fresh_namespaces(kubeconfig: Path, kubectl_path: str, prefix: str) -> Iterator[Cluster]:
    """Create a namespace that enforces the restricted Pod Security Standard, yield it, and delete it."""
    name = f"{prefix}-{time.monotonic_ns() % 10**8}"
    cluster = Cluster(kubeconfig, name, kubectl_path)
    cluster.kubectl("create", "namespace", name)
    cluster.kubectl(
        "label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted", f"{RUN_LABEL}={RUN_ID}"
    )
    yield cluster
    cluster.kubectl("delete", "namespace", name, "--wait=false", check=False)
