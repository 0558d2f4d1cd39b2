"""Bounds the Python work of a step and of a snapshot by counting calls, which does not depend on the machine's load."""

from itertools import pairwise
from statistics import median

import pytest

from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "many_tensors.py"
TENSORS = 1162
EVERY_STEPS, SKIPPED_STEPS = 10, 18


def list_costs(ends):
    """Return the cheapest step of each interval, and all that the interval costs beyond such steps."""
    steps = [after - before for before, after in pairwise(ends[SKIPPED_STEPS:])]
    intervals = [steps[at : at + EVERY_STEPS] for at in range(0, len(steps) - EVERY_STEPS + 1, EVERY_STEPS)]
    return [(min(each), sum(each) - min(each) * EVERY_STEPS) for each in intervals]


@pytest.mark.parametrize("client", ["loop", "trainer"])
def test_calls_of_a_step_and_of_a_snapshot(tmp_path, client):
    def read_costs(name):
        return list_costs([float(line) for line in (tmp_path / name).read_text().split()])

    command = ["python", SCRIPT, client]
    settings = {"framework": "trainer", "resume_loops": client == "loop", "snapshot_every_steps": EVERY_STEPS}
    ScriptJob(tmp_path, [*command, "70", tmp_path / "ours.log"], **settings).run()
    run_plain(tmp_path, [*command, "30", tmp_path / "plain.log"], framework="trainer")
    ((plain_step, _),) = read_costs("plain.log")
    steps, snapshots = zip(*read_costs("ours.log"), strict=True)
    assert min(steps) - plain_step < 1000
    # A full walk takes 400 calls for each tensor. The median leaves out the searches that run on a slow schedule.
    assert TENSORS < median(snapshots) < 35 * TENSORS
