"""The faults of this package in the form that the storm needs: each one ends once the job has dealt with it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.faults.cases import FAULTS
from benchmarks.faults.injection import Victim
from benchmarks.faults.jobs import TIMEOUT_SECONDS
from benchmarks.recovery.step_log import StepLog
from tests.support.harness.cluster import Job

WEIGHTS = {
    "one-nan": 4, "damaged-replica": 3, "hang": 1, "dead-mount": 1, "no-device": 1, "nan-node": 1,
    "throttled-node": 0.5, "frozen-volume": 0.5, "cut-link": 0.2,
}  # fmt: skip
"""Faults that take minutes are rare, so that there is time for many."""
HEALTHY_STEPS = 30


@contextmanager
def inject_until_healed(fault: str, volume: Path, job: Job, pod: str) -> Iterator[str]:
    """Keep a fault in effect until the job has recovered and has made `HEALTHY_STEPS` new steps.

    Args:
        fault: A key of `WEIGHTS`.
        volume: The host's path of the volume with the step logs and the folder `faults`.
        job: The job, which is training.
        pod: The name of the victim.
    """
    case, members, incarnation = FAULTS[fault], job.list_members(), job.status["incarnation"]
    assert case.inject is not None
    rank = [member["metadata"]["name"] for member in members].index(pod)
    uid, node = members[rank]["metadata"]["uid"], members[rank]["spec"]["nodeName"]
    pid = StepLog(volume / f"{job.name}-{incarnation}").refresh().pid(rank)
    (folder := volume / "faults").mkdir(exist_ok=True)
    folder.chmod(0o777)

    def is_healed() -> bool:
        status = job.status
        if status["state"] == "Failed":
            raise SystemExit(f"the job has failed: {job.condition('Failed')}")
        if status["incarnation"] == incarnation or status["state"] != "Running":
            return False
        return bool(status["progress"]["step"] > status["recovery"]["last"].get("step", 0) + HEALTHY_STEPS)

    try:
        with case.inject(Victim(job, folder, rank, pid, pod, uid, node)):
            job.cluster.until(f"{fault} is healed", is_healed, TIMEOUT_SECONDS, every=1)
    finally:
        for marker in (*folder.glob("*@*"), *folder.glob("occurred")):  # In the other order, the fault would recur.
            marker.unlink()
    yield node if case.is_node_faulty else pod
