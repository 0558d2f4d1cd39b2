"""Tests scripts whose volume stops accepting files before the end of training."""

import subprocess

import pytest

from disttrain_contract.messages import RESULT_NOT_STORED, Checkpoint, CheckpointProblem
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, save_every

pytestmark = pytest.mark.torch


@pytest.fixture
def reopen(tmp_path):
    """Yield a function that makes the job's folder writable again."""
    (volume := tmp_path / "job").mkdir()
    if subprocess.run(["mount", "--bind", volume, volume], check=False).returncode:
        pytest.skip("a bind mount needs root")

    def unmount():
        subprocess.run(["umount", "--lazy", volume], check=False, capture_output=True)

    unmount()
    yield unmount
    unmount()


def create_job(folder, kind, wait_seconds):
    return ScriptJob(
        folder,
        ["python", SCRIPTS / "closed_volume.py", kind, str(wait_seconds)],
        ranks=1,
        framework=kind if kind in ("trainer", "lightning") else None,
        resume_loops=kind == "loop",
        checkpoint=save_every(5),
    )


@pytest.mark.usefixtures("reopen")
@pytest.mark.parametrize("kind", ["loop", "protect", "trainer", "lightning"])
def test_lost_result_is_reported(tmp_path, kind):
    job = create_job(tmp_path, kind, wait_seconds=1).run()
    problem = job.reports.of(CheckpointProblem)[-1]
    assert (problem.reason, problem.step) == (RESULT_NOT_STORED, 10)


@pytest.mark.parametrize("kind", ["loop", "lightning"])
def test_result_waits_for_the_volume(tmp_path, reopen, kind):
    job = create_job(tmp_path, kind, wait_seconds=120)
    assert job.start(lambda: "waits for the volume" in job.log and reopen())
    assert job.reports.of(Checkpoint)[-1].step == 10
    assert RESULT_NOT_STORED not in {problem.reason for problem in job.reports.of(CheckpointProblem)}
