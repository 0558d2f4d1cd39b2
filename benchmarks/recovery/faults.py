"""Injects the faults of the storm benchmark into a job on the local cluster, and waits for the recovery.

Each fault is a context manager that takes the job and the name of one of its pods. It yields a description of its
target once the fault is in effect, and reverts what does not end by itself. Workers must have one rank each.
"""

from __future__ import annotations

import json
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from dev.cluster import network
from dev.cluster.addresses import NodeNet, node_number
from dev.install import NAMESPACE as OPERATOR_NAMESPACE
from disttrain_contract import labels
from disttrain_contract.paths import CHECKPOINT_MOUNT
from support.harness.cluster import PYTHON, SIGNAL_RANK, Job

RECOVERY_TIMEOUT = 180.0
"""How long a recovery is watched. One that is not seen in this time is listed as unconfirmed."""
NEXT_SAVE_SECONDS = 600.0
"""How long a full disk waits for a save, which is minutes away with the default interval."""
DISK_FULL_SECONDS = 10.0
"""How long a disk stays full after a save has failed."""
SILENT_SECONDS = 60.0
"""The longest time for which a pod is frozen or a node disconnected. It far exceeds the operator's lease timeout."""
EVICTION_SECONDS = 30.0
"""How long an eviction waits for the job's disruption budget, which allows none until a recovery has ended."""
POLL_SECONDS = 0.25
UNKNOWN_RECOVERY = dict.fromkeys(("class", "seconds", "source", "lost_steps", "method", "fallback", "restored_step"))
FILL_SCRIPT = """
import errno, os, select, shutil, sys, tempfile, time
folder, seconds = sys.argv[1], float(sys.argv[2])
if shutil.disk_usage(folder).total > 2**30:
    sys.exit("the file system is larger than 1 GiB, so other volumes may share it")
def fill(file):
    chunk = 2**26
    while chunk >= 4096:
        try:
            os.posix_fallocate(file, os.fstat(file).st_size, chunk)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            chunk //= 2
with tempfile.TemporaryFile(dir=folder) as file:  # The kernel frees it however this process ends.
    fill(file.fileno())
    print(folder, flush=True)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(0.1)
        if not select.select([sys.stdin], [], [], 0)[0]:
            end = time.monotonic() + seconds
        fill(file.fileno())  # Retention frees space.
"""
CORRUPT_SCRIPT = """
import os, pathlib, signal, sys
manifests = sorted(pathlib.Path(sys.argv[1]).rglob("step-*/manifest.json"))
if len(manifests) < 2:
    sys.exit("there is no older checkpoint")
older, largest = (max(each.parent.rglob("*"), key=lambda path: path.stat().st_size) for each in manifests[-2:])
if b"corrupt!" in older.read_bytes():
    sys.exit("the older checkpoint is already corrupt")
with largest.open("r+b") as file:
    file.seek(largest.stat().st_size // 2)
    file.write(b"corrupt!")
for name in pathlib.Path("/proc").glob("[0-9]*/comm"):
    if name.read_text().startswith("rank-"):
        os.kill(int(name.parent.name), signal.SIGSTOP)  # The group must not save again as its pods are deleted.
print(manifests[-1].parent.name)
"""


class InjectionError(Exception):
    """The fault cannot be injected at the moment."""


@contextmanager
def kill_rank(job: Job, pod: str) -> Iterator[str]:
    """Send SIGKILL to the pod's rank."""
    yield f"{_run_script(job, pod, SIGNAL_RANK, signal.SIGKILL.name)} in {pod}"


@contextmanager
def stop_rank(job: Job, pod: str) -> Iterator[str]:
    """Send SIGSTOP to the pod's rank, which simulates a hang."""
    rank = _run_script(job, pod, SIGNAL_RANK, signal.SIGSTOP.name)
    try:
        yield f"{rank} in {pod}"
    finally:
        with suppress(InjectionError):  # The pod or the rank is gone.
            _run_script(job, pod, SIGNAL_RANK, signal.SIGCONT.name)


@contextmanager
def kill_pod(job: Job, pod: str) -> Iterator[str]:
    """Delete the pod without a grace period."""
    _run_kubectl(job, "delete", "pod", pod, "--force", "--grace-period=0", "--wait=false")
    yield pod


@contextmanager
def evict_pod(job: Job, pod: str) -> Iterator[str]:
    """Evict the pod, as soon as the job's disruption budget allows it."""
    path = f"/api/v1/namespaces/{job.cluster.namespace}/pods/{pod}/eviction"
    body = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    deadline = time.monotonic() + EVICTION_SECONDS
    while (result := job.cluster.kubectl("create", "--raw", path, "-f", "-", text=body, check=False)).returncode:
        if "disruption budget" not in result.stderr or time.monotonic() > deadline:
            raise InjectionError(result.stderr.strip())
        time.sleep(POLL_SECONDS)
    yield pod


@contextmanager
def kill_operator(job: Job, pod: str) -> Iterator[str]:
    """Delete the operator pod that holds the Lease, and wait until another one holds it."""
    system = replace(job.cluster, namespace=OPERATOR_NAMESPACE)

    def get_leader() -> str:
        return str((system.get("lease", "disttrain") or {"spec": {}})["spec"].get("holderIdentity") or "")

    if not (leader := get_leader()):
        raise InjectionError("no operator holds the Lease")
    system.kubectl("delete", "pod", leader, "--force", "--grace-period=0", "--wait=false")
    system.until("the operator has a new leader", lambda: get_leader() not in ("", leader), RECOVERY_TIMEOUT)
    yield leader


@contextmanager
def fill_disk(job: Job, pod: str) -> Iterator[str]:
    """Keep the checkpoint volume full until a save has failed, and for `DISK_FULL_SECONDS` more."""
    if _fails_to_save(job):
        raise InjectionError("the job is already failing to write checkpoints")
    script = (PYTHON, "-c", FILL_SCRIPT, f"{CHECKPOINT_MOUNT}/{job.name}", str(DISK_FULL_SECONDS))
    command = job.cluster.build_command("exec", "--stdin", pod, "--", *script)
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        assert process.stdin is not None and process.stdout is not None
        if not (folder := process.stdout.readline().strip()):
            raise InjectionError(process.communicate()[1].strip())
        _wait_until(job, lambda: _fails_to_save(job), time.monotonic() + NEXT_SAVE_SECONDS)
        process.stdin.close()
        yield f"{folder} from {pod}"


@contextmanager
def freeze_pod(job: Job, pod: str) -> Iterator[str]:
    """Stop all processes of the pod while their connections stay open, as if its node were unplugged.

    The signals come from the host, because the agent is PID 1 and cannot be stopped from inside its container.
    """
    processes = list_pod_processes(job, pod)
    timer = threading.Timer(SILENT_SECONDS, signal_all, (processes, signal.SIGCONT))
    try:
        signal_all(processes, signal.SIGSTOP)
        timer.start()
        yield pod
    finally:
        timer.cancel()
        signal_all(processes, signal.SIGCONT)


@contextmanager
def drain_node(job: Job, pod: str) -> Iterator[str]:
    """Evict the job's pods from the pod's node, and keep the node cordoned."""
    if len(job.cluster.list("node")) < 2:
        raise InjectionError("the cluster has only one node")
    node = job.pods()[pod]["spec"]["nodeName"]
    options = ("--delete-emptydir-data", f"--pod-selector={job.selector}")
    try:
        job.cluster.kubectl("drain", node, *options, timeout=len(job.pods()) * RECOVERY_TIMEOUT)
        yield node
    finally:
        job.cluster.kubectl("uncordon", node)


@contextmanager
def disconnect_node(job: Job, pod: str) -> Iterator[str]:
    """Take the node's link down until the incarnation has ended, or for a minute if the operator is cut off too."""
    node, incarnation = job.pods()[pod]["spec"]["nodeName"], job.status["incarnation"]
    net = NodeNet(node_number(node))
    network.partition(net)
    try:
        _wait_until(job, lambda: job.status["incarnation"] > incarnation, time.monotonic() + SILENT_SECONDS)
    finally:
        network.heal(net)
    yield node


@contextmanager
def corrupt_checkpoint(job: Job, pod: str) -> Iterator[str]:
    """Damage the newest checkpoint and delete all pods, so that the job needs the volume."""
    checkpoint = _run_script(job, pod, CORRUPT_SCRIPT, f"{CHECKPOINT_MOUNT}/{job.name}/checkpoints")
    selector = f"--selector={labels.JOB}={job.name}"
    job.cluster.kubectl("delete", "pods", selector, "--force", "--grace-period=0", "--wait=false")
    yield checkpoint


Faults = Mapping[str, Callable[[Job, str], AbstractContextManager[str]]]
FAULTS: Faults = {
    "kill-rank": kill_rank,
    "stop-rank": stop_rank,
    "kill-pod": kill_pod,
    "evict": evict_pod,
    "kill-operator": kill_operator,
    "fill-disk": fill_disk,
    "partition": freeze_pod,
    "drain": drain_node,
    "disconnect-node": disconnect_node,
    "corrupt-checkpoint": corrupt_checkpoint,
}


def inject_fault(job: Job, fault: str, pod: str, faults: Faults = FAULTS) -> dict[str, Any]:
    """Inject one of `faults` into a job that is training, and wait for the recovery.

    Returns:
        The target, the step, whether the job recovered within `RECOVERY_TIMEOUT`, and what is known of the recovery.

    Raises:
        InjectionError: If the fault cannot be injected.
    """
    if job.condition("Running").get("status") != "True":
        raise InjectionError("the job is not running")
    step, recoveries = _get_step(job), _count_recoveries(job)
    with faults[fault](job, pod) as where:
        deadline = time.monotonic() + RECOVERY_TIMEOUT
        if fault == "kill-operator":
            result = _wait_for_progress(job, deadline)
        elif fault == "fill-disk":
            result = _wait_for_checkpoint(job, time.monotonic() + NEXT_SAVE_SECONDS)
        else:
            result = _wait_for_recovery(job, recoveries, deadline)
    return {"where": where, "step": step} | UNKNOWN_RECOVERY | result


def _wait_for_recovery(job: Job, recoveries: int, deadline: float) -> dict[str, Any]:
    """Wait until the job has recovered more than `recoveries` times, and return the operator's measurements."""
    if not _wait_until(job, lambda: _count_recoveries(job) > recoveries, deadline):
        return {"recovered": False}
    is_recovered = _wait_until(job, lambda: job.status["recovery"]["last"].get("recoverSeconds") is not None, deadline)
    last = job.status["recovery"]["last"]
    return {
        "recovered": is_recovered or _has_succeeded(job),
        "class": last.get("class"),
        "seconds": last.get("recoverSeconds"),
        "source": last.get("source"),
        "lost_steps": last.get("lostSteps"),
        "method": last.get("method"),
        "fallback": last.get("fallback"),
        "restored_step": last.get("restoredStep"),
    }


def _fails_to_save(job: Job) -> bool:
    return job.warning("Checkpoint").get("reason") not in (None, "ClaimTooSmall", "GracePeriodTooShort")


def _wait_for_checkpoint(job: Job, deadline: float) -> dict[str, Any]:
    """Wait until a save has failed, and then until the job trains and saves again."""
    if not _wait_until(job, lambda: _fails_to_save(job), deadline):
        return {"recovered": False}
    failure = {"class": job.warning("Checkpoint")["reason"]}
    return failure | _wait_for_progress(job, deadline, lambda: not _fails_to_save(job))


def _wait_for_progress(job: Job, deadline: float, is_healthy: Callable[[], bool] = lambda: True) -> dict[str, Any]:
    """Measure the time until the status shows a new step, after a fault that restarts nothing."""
    start, step = time.monotonic(), _get_step(job)
    if _wait_until(job, lambda: _get_step(job) > step and is_healthy(), deadline) or _has_succeeded(job):
        return {"recovered": True, "seconds": round(time.monotonic() - start, 3)}
    return {"recovered": False}


def _wait_until(job: Job, is_done: Callable[[], bool], deadline: float) -> bool:
    """Poll until `is_done` is true, the job has finished or the deadline has passed. Return whether it is true."""
    while not is_done():
        if _has_succeeded(job) or job.condition("Failed").get("status") == "True" or time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def _has_succeeded(job: Job) -> bool:
    return job.condition("Succeeded").get("status") == "True"


def _get_step(job: Job) -> int:
    return int(job.status.get("progress", {}).get("step", 0))


def _count_recoveries(job: Job) -> int:
    return int(job.status.get("recovery", {}).get("count", 0))


def _run_kubectl(job: Job, *arguments: str) -> str:
    """Return the output of kubectl. An exit code is an error only without output, since a pod may end with its rank."""
    result = job.cluster.kubectl(*arguments, check=False)
    if result.returncode and not result.stdout:
        raise InjectionError(result.stderr.strip())
    return result.stdout.strip()


def _run_script(job: Job, pod: str, script: str, *arguments: str) -> str:
    return _run_kubectl(job, "exec", pod, "--", PYTHON, "-c", script, *arguments)


def list_pod_processes(job: Job, pod: str) -> list[psutil.Process]:
    """Return the processes of a pod's first container, as the host sees them."""
    processes = _list_processes(_run_kubectl(job, "exec", pod, "--", "readlink", "/proc/self/ns/pid"))
    if not processes:
        raise InjectionError(f"the processes of pod {pod} are not visible on this machine")
    return processes


def _list_processes(namespace: str) -> list[psutil.Process]:
    """Return the processes in a container's PID namespace, which is named as in `pid:[4026532201]`."""
    if namespace == str(Path("/proc/self/ns/pid").readlink()):
        raise InjectionError("the pod has no PID namespace of its own")
    processes = []
    for process in psutil.process_iter():
        with suppress(OSError):  # The process has exited.
            if str(Path(f"/proc/{process.pid}/ns/pid").readlink()) == namespace:
                processes.append(process)
    return processes


def signal_all(processes: list[psutil.Process], number: signal.Signals) -> None:
    """Send a signal to those of the processes that still exist."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)
