"""Injects the faults into a job on the local cluster, for the benchmark and for `tests/e2e/test_faults.py`.

Each fault is a context manager that is held until the job has ended. It creates the file `OCCURRED` once it has seen
its effect. The scripts create that file for the faults that they imitate. Only a power cut affects other jobs.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path

from benchmarks.recovery import faults
from dev.cluster import addresses, cgroups, network
from dev.cluster.command import run
from dev.cluster.render import CGROUP_ROOT
from support.harness.cluster import Cluster, Job
from support.harness.leader import find_node_without_leader
from support.harness.limits import Cgroup

OCCURRED = "occurred"
FROZEN_SECONDS = (20, 100)
"""How long the volume is frozen before the crash, and after it."""
CPU_SHARE = 0.1
"""The share of one core that a pod gets on the throttled node."""
_DRAIN_LOCK = threading.Lock()


@dataclass(frozen=True)
class Victim:
    """The worker at which a fault is aimed.

    Attributes:
        folder: The host's path of the scripts' BENCH_FAULTS.
        pid: The process ID of the rank inside its pod.
    """

    job: Job
    folder: Path
    rank: int
    pid: int
    pod: str
    uid: str
    node: str

    def record_occurrence(self) -> None:
        """Record that the fault has had its effect."""
        (self.folder / OCCURRED).touch()


def find_volume_path(cluster: Cluster, claim: str) -> Path:
    """Wait until a claim is bound, and return its directory on the host."""
    volume = cluster.until(f"claim {claim} is bound", lambda: cluster.get("pvc", claim)["spec"].get("volumeName"))
    return Path(cluster.kubectl("get", "pv", volume, "-o=jsonpath={.spec.hostPath.path}").stdout)


@contextmanager
def imitate_once(fault: str, victim: Victim) -> Iterator[None]:
    """Make the victim's rank imitate a fault once."""
    (victim.folder / f"{fault}@rank-{victim.rank}").touch()
    yield


@contextmanager
def imitate_in_pods(fault: str, victim: Victim) -> Iterator[None]:
    """Make every present and future process in the job's present pods imitate a fault."""
    for uid in victim.job.uids().values():
        (victim.folder / f"{fault}@{uid}").touch()
    yield


@contextmanager
def imitate_on_node(fault: str, victim: Victim) -> Iterator[None]:
    """Make every present and future process of the job on the victim's node imitate a fault."""
    (victim.folder / f"{fault}@{victim.node}").touch()
    yield


@contextmanager
def kill_rank(victim: Victim) -> Iterator[None]:
    """Send SIGKILL to the rank."""
    victim.job.cluster.kubectl("exec", victim.pod, "--", "sh", "-c", f"kill -KILL {victim.pid}")
    victim.record_occurrence()
    yield


@contextmanager
def delete_pod(victim: Victim) -> Iterator[None]:
    """Delete the pod without a grace period. Its processes are stopped first, so that they cannot save anything."""
    with faults.freeze_pod(victim.job, victim.pod), faults.kill_pod(victim.job, victim.pod):
        victim.record_occurrence()
        yield


@contextmanager
def drain_node(victim: Victim) -> Iterator[None]:
    """Cordon the node and evict the pod. The jobs of other faults tolerate the cordon."""
    with _DRAIN_LOCK, faults.drain_node(victim.job, victim.pod):
        if victim.uid not in victim.job.uids().values():
            victim.record_occurrence()
    yield


@contextmanager
def cut_link(victim: Victim) -> Iterator[None]:
    """Drop all packets between the victim's address and the job's other present pods."""
    iptables = [*network.inside(addresses.CONTROL_PLANE_NAMESPACE), "iptables", "--wait"]
    ips = {name: pod["status"]["podIP"] for name, pod in victim.job.pods().items()}
    pairs = [pair for pair in permutations(ips.values(), 2) if ips[victim.pod] in pair]
    with ExitStack() as stack:
        for source, destination in pairs:
            rule = ["FORWARD", "-s", source, "-d", destination, "-j", "DROP"]
            run([*iptables, "-I", *rule])
            stack.callback(run, [*iptables, "-D", *rule])
        yield
        counters = map(str.split, run([*iptables, "-nvL", "FORWARD"]).splitlines())
        if any(tuple(fields[-2:]) in pairs and fields[0] != "0" for fields in counters):
            victim.record_occurrence()


class PowerCut:
    """Cuts the power of a node, once several jobs are ready for it. A context manager.

    The node's link goes down and the jobs' processes are killed. Its kubelet keeps running, but can tell nobody. The
    node returns at the end of the block.

    Attributes:
        node: The node on which the jobs must start. By default, it is one without the leading operator.
    """

    def __init__(self, cluster: Cluster, job_count: int = 1, node: str | None = None) -> None:
        self._cluster = cluster
        self.node = node or find_node_without_leader(cluster)
        self._net = addresses.NodeNet(addresses.node_number(self.node))
        self._barrier = threading.Barrier(job_count, action=lambda: network.partition(self._net), timeout=300)

    def __enter__(self) -> PowerCut:
        return self

    def __exit__(self, *_: object) -> None:
        network.heal(self._net)
        self._cluster.kubectl("wait", "--for=condition=Ready", f"node/{self.node}", "--timeout=120s", timeout=130)

    @contextmanager
    def inject(self, victim: Victim) -> Iterator[None]:
        """Wait for the other jobs, and then end the victim's pod with its node."""
        processes = faults.list_pod_processes(victim.job, victim.pod)
        self._barrier.wait()
        faults.signal_all(processes, signal.SIGKILL)
        if victim.job.status["state"] != "Succeeded":  # It may have finished while it waited for the others.
            victim.record_occurrence()
        yield


@contextmanager
def cut_power(victim: Victim) -> Iterator[None]:
    """Cut the power of the victim's node, with whatever else runs there."""
    with PowerCut(victim.job.cluster, node=victim.node) as power_cut, power_cut.inject(victim):
        yield


@contextmanager
def freeze_volume(victim: Victim) -> Iterator[None]:
    """Freeze the file system of the job's checkpoints, kill the rank meanwhile, and thaw the file system."""
    path = find_volume_path(victim.job.cluster, f"{victim.job.name}-checkpoints")
    if not run(["findmnt", "-no", "SOURCE", "--mountpoint", str(path)], check=False).startswith("/dev/loop"):
        raise faults.InjectionError(f"{path} is not a loop mount, so freezing it would freeze the host's disk")
    try:
        run(["fsfreeze", "--freeze", str(path)])
        time.sleep(FROZEN_SECONDS[0])
        with kill_rank(victim):
            time.sleep(FROZEN_SECONDS[1])
    finally:
        run(["fsfreeze", "--unfreeze", str(path)], check=False)
    yield


@contextmanager
def throttle_node(victim: Victim) -> Iterator[None]:
    """Limit the CPU time of every present and future pod of the job on the node."""
    root = cgroups.MOUNT if cgroups.is_v2() else cgroups.MOUNT / "cpu"
    limited: set[Path] = set()
    stopped = threading.Event()

    def limit_pods() -> None:
        while not stopped.wait(1):
            for uid in victim.job.uids().values():
                with suppress(OSError):  # The pod has just ended.
                    for group in (root / CGROUP_ROOT / victim.node).glob(f"kubepods/*/pod{uid}"):
                        if group not in limited:  # Each write refills the quota.
                            Cgroup(str(group.relative_to(root))).processor(CPU_SHARE)
                            limited.add(group)
                        if "nr_throttled 0\n" not in (group / "cpu.stat").read_text():
                            victim.record_occurrence()

    thread = threading.Thread(target=limit_pods)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
