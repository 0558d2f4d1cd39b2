"""Own loops whose ranks hold different parameters: pipelines, experts, tensor parallelism and meshes."""

import signal

import pytest

from disttrain_contract.messages import FailureClass
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, run_plain, save_every
from support.scenarios.loops import assert_export

pytestmark = pytest.mark.torch

EXPORTED = {
    "stages": [("stages.0.",), ("stages.1.",)],
    "interleaved": [("stages.0.", "stages.2."), ("stages.1.", "stages.3.")],
    "tensor+fsdp": [("up.", "down.", "decay")],
}


def build_command(case):
    options = zip(("layout", "data-parallel"), case.split("+"), strict=False)
    return ["python", SCRIPTS / "parallel_loop.py", *(f"--{name}={value}" for name, value in options)]


def submit(folder, case, pauses="", **settings):
    env, checkpoint = {"PAUSES": pauses, "MARKS": str(folder)}, save_every(20, resume="Always")
    return ScriptJob(folder, build_command(case), env=env, resume_loops=True, checkpoint=checkpoint, **settings)


def interrupt_at(job, step, number, *ranks):
    """Run the next start, and signal these ranks, or else all, before the update of a step."""
    mark = job.folder / f"go-{step}"

    def interrupt():
        if not mark.exists() and f"paused at {step}" in job.log:
            job.signal_ranks(number, *ranks)
            mark.touch()

    assert not job.start(interrupt) and mark.exists()


@pytest.mark.parametrize(
    ("case", "ranks"), [("stages", 2), ("interleaved", 2), ("manual-tensor+ddp", 4), ("tensor+fsdp", 4)]
)
def test_recovers_from_each_source(tmp_path, capfd, case, ranks):
    job = submit(tmp_path, case, "10 25 32", ranks=ranks, snapshot_every_steps=5)
    interrupt_at(job, 10, signal.SIGKILL, 1)
    interrupt_at(job, 25, signal.SIGKILL)
    job.memory.clear()
    interrupt_at(job, 32, signal.SIGTERM)
    assert job.restores == ["memory 5", "volume 20"] and job.not_recoverable == ()
    job.assert_all_restored(repeated_steps=[4, 4])

    job = submit(tmp_path, case, "32", ranks=ranks, snapshot_every_steps=5).run()
    assert "paused at 32" not in job.log
    job.assert_all_restored(repeated_steps=[0])
    assert job.digests == run_plain(tmp_path, build_command(case), ranks=ranks).digests
    assert_export(job.job_dir, job.digests, EXPORTED.get(case), capfd)


def test_refuses_another_partition(tmp_path):
    """The ranks have equal shapes and equal initial weights, so only training shows that they differ."""
    case = "equal-experts"
    interrupt_at(submit(tmp_path, case, "12"), 12, signal.SIGTERM)
    refused = submit(tmp_path, case, ranks=1, snapshot_every_steps=5)
    assert not refused.start() and refused.reports.all_failed_with("2 ranks have saved cannot be loaded by 1")
    assert refused.reports.failure(0).failure_class == FailureClass.ENTRYPOINT
    job = submit(tmp_path, case, "12").run()
    job.assert_all_restored(repeated_steps=[0])
    assert "paused at 12" not in job.log
    assert job.digests == run_plain(tmp_path, build_command(case)).digests
