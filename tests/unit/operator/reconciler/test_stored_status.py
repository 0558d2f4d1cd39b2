"""The operator takes over a running job from the status that each earlier release has written."""

from __future__ import annotations

import pytest

from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.kube.kinds import JOBS
from disttrain_operator.manifests import status
from support.harness.cluster_simulator import ClusterSimulator
from support.stored_runs import RELEASES, read_result

pytestmark = pytest.mark.parametrize("release", RELEASES)


def list_values(value, path=""):
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from list_values(item, f"{path}.{key}")
    else:
        yield path, value


@pytest.mark.parametrize("program", ["loop", "protect", "trainer", "lightning", "task", "private"])
def test_status_is_read_whole(release: str, program: str) -> None:
    stored = read_result(release, f"{program}-unfinished")["status"]
    assert stored["state"] == "Running" and not status.has_other_format(stored)
    written = status.to_wire(status.from_wire(stored), eta_seconds=stored["progress"].get("etaSeconds"))
    lost = dict(set(list_values(stored)) - set(list_values(written)))
    assert set(lost) <= {".selector"}  # The reconciler derives it from the name in each write.


async def test_running_job_finishes_without_a_restart(release: str) -> None:
    stored = read_result(release, "loop-bucket")["status"]
    sim = ClusterSimulator(workers=2, steps=30, command=["python", "with_loop.py"])  # The status has its digest.
    await sim.until(lambda w: w.training.step == 12)
    sim.kube.change(JOBS, "team", "mnist", lambda job: job.update(status=stored))
    sim.start_operator()
    await sim.until(lambda w: w.finished)
    assert is_true(sim.status.conditions, ConditionType.SUCCEEDED) and sim.training.step == 30
    assert (sim.status.incarnation, sim.status.recoveries) == (1, 0)
