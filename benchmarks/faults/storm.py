"""The faults of this package in the form that the storm needs: each one ends once the job has dealt with it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.faults.cases import FAULTS
from benchmarks.faults.injection import Victim
from benchmarks.recovery.faults import InjectionError
from benchmarks.recovery.step_log import StepLog
from disttrain_operator.core.diagnosis.findings import LONG_PAUSE
from support.harness.cluster import Job

WEIGHTS = {
    "one-nan": 4, "damaged-replica": 3, "hang": 0, "dead-mount": 1, "no-device": 1, "nan-node": 1,
    "throttled-node": 0.5, "frozen-volume": 0.5, "cut-link": 0.2,
}  # fmt: skip
"""Faults that take minutes are rare, so that there is time for many. A second hang would take `LONG_PAUSE`."""
HEALTHY_STEPS = 30
TIMEOUT_SECONDS = 600


@contextmanager
def inject_until_healed(fault: str, volume: Path, job: Job, pod: str) -> Iterator[str]:
    """Keep a fault in effect until the job has recovered and has made `HEALTHY_STEPS` new steps.

    Args:
        fault: A key of `WEIGHTS`.
        volume: The host's path of the volume with the step logs and the folder `faults`.
        job: The job, which is training.
        pod: The name of the victim.
    """
    case, folder = FAULTS[fault], volume / "faults"
    assert case.inject is not None
    folder.mkdir(exist_ok=True)
    folder.chmod(0o777)
    first_step = job.wait_step(job.wait_step(1) + 1)  # The step in the status may be from the previous start.
    members, incarnation = job.list_members(), job.status["incarnation"]
    names, nodes = [each["metadata"]["name"] for each in members], [each["spec"]["nodeName"] for each in members]
    if pod not in names:
        raise InjectionError(f"{pod} has moved")
    rank = names.index(pod)
    uid, node = members[rank]["metadata"]["uid"], nodes[rank]
    if fault == "throttled-node" and nodes.count(node) > 1:
        raise InjectionError(f"most workers are on {node}, so none of them would be slower than its peers")
    if fault == "cut-link" and set(nodes) == {node}:
        raise InjectionError(f"all workers are on {node}, so their packets do not pass the filter between the nodes")
    pid = StepLog(volume / f"{job.name}-{incarnation}").refresh().pid(rank)

    def is_healed() -> bool:
        status = job.status
        if status["state"] == "Failed":
            raise SystemExit(f"the job has failed: {job.condition('Failed')}")
        if status["incarnation"] == incarnation or status["state"] != "Running" or "replacement" in status["recovery"]:
            return False
        if case.is_node_faulty and uid in job.uids().values():
            return False
        return bool(
            status["progress"]["step"] > max(first_step, status["recovery"]["last"].get("step", 0)) + HEALTHY_STEPS
        )

    # A second hang on the same line is allowed as a pause before it is healed.
    timeout = TIMEOUT_SECONDS + (LONG_PAUSE.total_seconds() if fault == "hang" else 0)
    try:
        with case.inject(Victim(job, folder, rank, pid, pod, uid, node)):
            job.cluster.until(f"{fault} is healed", is_healed, timeout, every=1)
    finally:
        for marker in (*folder.glob("*@*"), *folder.glob("occurred")):  # In the other order, the fault would recur.
            marker.unlink()
    yield node if case.is_node_faulty else pod
