"""Tests that the reconciler completes a recovery whose status was written by another operator version."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.kube.kinds import JOBS, Raw
from support.fakes.kube import Write, crash_after
from support.harness.cluster_simulator import STEPS, ClusterSimulator, fail_rank_fault


def newer(job: Raw) -> None:
    """Add fields and values that this version does not know."""
    status = job["status"]
    status |= {"quorum": {"votes": [1, 2]}, "state": "Reconvening"}
    status["workers"]["quarantined"] = 1
    status["recovery"]["last"] |= {"class": "CosmicRay", "reviewedBy": ["a", "b"]}
    status["conditions"].append(
        {
            "type": "Quorate",
            "status": "Unknown",
            "reason": "Voting",
            "message": "",
            "lastTransitionTime": "2030-01-01T00:00:00Z",
        }
    )


def older(job: Raw) -> None:
    """Remove the fields that an earlier version with the same format could lack."""
    known = (
        "formatVersion",
        "conditions",
        "incarnation",
        "attempts",
        "workers",
        "observedGeneration",
        "startTime",
        "replacing",
        "restartAfter",
    )
    job["status"] = {name: value for name, value in job["status"].items() if name in known}


@pytest.mark.parametrize("edit", [newer, older])
async def test_recovery_started_by_another_version_completes(edit: Callable[[Raw], None]) -> None:
    sim = ClusterSimulator(faults={6: fail_rank_fault(1)})
    await sim.until(lambda w: w.training.step == 6)

    def crash_on_update(number: int, write: Write, do: Callable[[], Raw | None]) -> Raw | None:
        if write.verb != "update":
            return do()
        sim.kube.fault = lambda number, write, do: do()
        return crash_after(number, write, do)

    sim.kube.fault = crash_on_update
    await sim.until(lambda w: w.crashes == 1)
    assert sim.status.incarnation == 2 and {a.seen for a in sim.agents.values()} == {1}, "written, not acted on"
    sim.kube.change(JOBS, "team", "mnist", edit)
    sim.start_operator()
    await sim.until(lambda w: w.finished)
    assert is_true(sim.status.conditions, ConditionType.SUCCEEDED) and sim.training.step == STEPS
    assert (sim.status.incarnation, sim.status.attempts) == (2, 1), "not charged again"


@pytest.mark.parametrize("version", [None, 2])
async def test_status_of_another_format_fails_the_job(version: int | None) -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step == 6)
    sim.kube.change(JOBS, "team", "mnist", lambda job: job["status"].update(formatVersion=version))
    sim.start_operator()
    await sim.until(lambda w: w.finished)
    failed = find(sim.status.conditions, ConditionType.FAILED)
    assert failed is not None and failed.reason == "UnsupportedStatus" and "checkpoints are kept" in failed.message
    assert sim.status.incarnation == 1
