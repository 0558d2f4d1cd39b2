"""State that a forward pass changes under FSDP survives the loss of either rank and of the snapshots."""

import pytest

from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, run_plain, save_every
from support.scenarios.loops import assert_forward_state

pytestmark = pytest.mark.torch


def test_every_kind_of_state_is_restored(tmp_path):
    """Each forward pass that fails has changed the state right after a snapshot."""
    command = ["python", SCRIPTS / "forward_state.py", "fsdp"]
    settings = {"checkpoint": save_every(3), "snapshot_every_steps": 1}
    job = ScriptJob(tmp_path, command, env={"FAULTS": str(tmp_path)}, framework="trainer", **settings)
    assert not any(job.start() for _ in range(3))
    job.memory.clear()
    assert job.run().restores == ["memory 3", "memory 6", "volume 9"]
    # FSDP drops what a forward pass writes to a gathered parameter.
    assert_forward_state(job.log, run_plain(tmp_path, command, framework="trainer").log, [12, 12, 1, 12])
    job.assert_all_restored(repeated_steps=[0, 0, 0])
