"""State in the objects of libraries, in hooks and in further optimizers is restored, or the ranks report it."""

import re

import pytest

from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch


def recover(folder, case, **settings):
    """Return a job that has failed in step 19, and its control."""
    command = ["python", SCRIPTS / "reachable_state.py", "--output-dir", OUT, case]
    job = ScriptJob(folder, command, env={"FAULTS": "0@19"}, resume_loops=True, snapshot_every_steps=5, **settings)
    assert job.run(failures=1).restores == ["memory 15"]
    return job, run_plain(folder, command)


@pytest.mark.parametrize(
    "case",
    [
        "library_state",
        "only_in_backward",
        "periodic_averaging",
        "second_optimizer",
        "second_phase",
        "open_file",
        "power_sgd",
    ],
)
def test_loop_is_exact(case, tmp_path):
    job, control = recover(tmp_path, case)
    assert job.digests == control.digests and job.not_recoverable == ()
    job.assert_all_restored(repeated_steps=[3])


def test_lost_state_is_reported(tmp_path):
    job, control = recover(tmp_path, "second_hook", allow_incomplete=True)
    assert job.digests != control.digests, "the case has become exact"
    assert job.recovery.not_restored or job.recovery.difference
    assert re.search("after a failure, .*the hooks of", job.log)


def test_replaced_subset_and_distribution_are_restored(tmp_path):
    command = ["python", SCRIPTS / "active_learning.py"]
    job = ScriptJob(tmp_path, command, env={"FAULTS": "0@14 1@29"}, resume_loops=True, snapshot_every_steps=5)
    assert job.run(failures=2).restores == ["memory 10", "memory 25"]
    assert job.digests == run_plain(tmp_path, command).digests and job.not_recoverable == ()
    job.assert_all_restored(repeated_steps=[4, 4])
