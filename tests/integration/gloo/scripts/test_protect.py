"""Scripts that call `disttrain_runtime.protect`. In each control, the call does nothing."""

import re
import signal

import pytest

from disttrain_contract.env import CheckpointConfig
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch
COMMAND = ["python", SCRIPTS / "protected_loops.py"]


def list_steps(job):
    return [int(step) for step in re.findall(r"rank 0 has made step (\d+)", job.log)]


@pytest.mark.parametrize(
    ("style", "killed", "restored", "settings"),
    [
        # The snapshot that is due after the last batch of an epoch is taken a step later.
        pytest.param("workers", 25, 21, {"resume_loops": True}, id="workers-with-resume-loops"),
        pytest.param("steps", 29, 25, {}, id="steps"),
        pytest.param("no-loader", 29, 25, {}, id="no-loader"),
        pytest.param("fsdp-stream", 24, 20, {}, id="fsdp-stream"),
    ],
)
def test_kills_in_and_after_the_block(tmp_path, style, killed, restored, settings):
    command, env = [*COMMAND, style], {"DIE": f"1@{killed} 1@41"}
    job = ScriptJob(tmp_path, command, env=env, snapshot_every_steps=5, **settings).run(failures=2)
    # A loop that ignores `is_finished` makes one more step, which the end of the block undoes.
    last = 41 if style == "no-loader" else 40
    assert list_steps(job) == [*range(1, killed), *range(restored + 1, last + 1)]
    job.assert_all_restored(repeated_steps=[killed - 1 - restored, 0])
    assert job.not_recoverable == ()
    assert job.digests == run_plain(tmp_path, command).digests


def test_new_job_continues_from_checkpoint(tmp_path):
    command = [*COMMAND, "epochs"]
    first, is_stopping = ScriptJob(tmp_path, command, env={"STEP_SECONDS": "0.3"}), False

    def stop_after_step_12():
        nonlocal is_stopping
        if not is_stopping and 12 in list_steps(first):
            is_stopping = True
            first.signal_ranks(signal.SIGTERM)

    assert not first.start(stop_after_step_12)
    stopped = list_steps(first)[-1]
    assert 12 <= stopped < 40
    job = ScriptJob(tmp_path, command).run()
    assert list_steps(job) == list(range(stopped + 1, 41))
    assert job.digests == run_plain(tmp_path, command).digests

    longer = [*command, "--epochs=5"]
    job = ScriptJob(tmp_path, longer, checkpoint=CheckpointConfig(every_steps=1000, resume="Always")).run()
    assert list_steps(job) == list(range(41, 51))
    assert job.digests == run_plain(tmp_path, longer).digests


def test_mistakes_are_reported_before_a_failure(tmp_path):
    job = ScriptJob(tmp_path, [*COMMAND, "mistakes"], snapshot_every_steps=5).run()
    message = "; ".join(job.not_recoverable)
    assert "the position of a DataLoader that protect() has not got" in message
    assert "the position of the loop would be lost" in message
    assert "the gradients that remain from earlier steps" in message
