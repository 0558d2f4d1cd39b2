"""A script goes on while its result is written, and nothing that it does next loses or changes that result."""

import re

import pytest

from disttrain_contract.messages import Checkpoint, CheckpointProblem, RecoveryMode
from support.cases import more
from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import DEFAULT_CHECKPOINTS, ScriptJob

pytestmark = pytest.mark.torch
WRITTEN_LATER = "the result is written after the script"


def create_job(folder, ending, kind="loop", *arguments, **settings):
    script = [SCRIPTS / "large_states.py", "--output-dir", OUT, kind]
    if kind == "loop":
        script = [SCRIPTS / "ddp_loop.py", "--output-dir", OUT]
        settings["resume_loops"] = True
    command = ["python", SCRIPTS / "with_held_result.py", ending, *script, *arguments]
    framework = {"saving_trainer": "trainer", "trainer": "trainer", "lightning": "lightning"}.get(kind)
    settings = {"checkpoint": DEFAULT_CHECKPOINTS, "snapshot_every_steps": 7} | settings
    return ScriptJob(folder, command, framework=framework, **settings)


def assert_result_is_loaded(job, step):
    digests = job.digests
    assert WRITTEN_LATER in job.log and not job.reports.of(CheckpointProblem)
    assert job.reports.of(Checkpoint)[-1].step == step
    assert job.instrumentation.recovery is RecoveryMode.CHECKPOINT
    assert job.run().restores[-1] == f"volume {step}", "the snapshot is dropped after the commit"
    assert job.digests == digests and not job.not_restored


@pytest.mark.parametrize("ending", ["_exit", *more("return", "raise", "exec", "list")])
def test_process_ends_after_the_commit(tmp_path, ending):
    job = create_job(tmp_path, ending, workers=2)
    assert job.start() == (ending != "raise")
    assert len(re.findall("the script finds .*step-00000040", job.log)) == 2 * (ending == "list")
    assert_result_is_loaded(job, 40)


@pytest.mark.more
@pytest.mark.parametrize("kind", ["trainer", "lightning", "protect"])
def test_result_of_each_client_is_that_of_its_last_step(tmp_path, kind):
    assert_result_is_loaded(create_job(tmp_path, "return", kind).run(), 28)


@pytest.mark.more
@pytest.mark.parametrize("arguments", [["loop"], ["loop", "--resume"], ["trainer"], ["lightning"]], ids=" ".join)
def test_kill_before_the_commit_continues_from_the_snapshot(tmp_path, arguments):
    job = create_job(tmp_path, "kill", *arguments)
    assert not job.start()
    digests = job.digests
    assert job.log.count("the exit state is COMMITTING") == 1
    assert all(each.step < 28 for each in job.reports.of(Checkpoint))
    assert job.instrumentation.recovery is RecoveryMode.MEMORY
    (restore,) = job.run().restores
    assert restore.startswith("memory") and job.digests == digests and not job.not_restored
    assert job.reports.of(Checkpoint)[-1].step >= 28


@pytest.mark.more
def test_failed_write_is_reported_before_the_exit(tmp_path):
    job = create_job(tmp_path, "broken").run()
    assert WRITTEN_LATER in job.log and all(each.step < 40 for each in job.reports.of(Checkpoint))
    assert job.reports.of(CheckpointProblem)[0].step == 40
    assert not list(job.job_dir.glob("checkpoints/*/.writing-*"))


@pytest.mark.more
def test_second_training_follows_the_commit(tmp_path):
    job = create_job(tmp_path, "again", "protect").run()
    assert len({each.path for each in job.reports.of(Checkpoint) if each.step == 28}) == 2
    assert_result_is_loaded(job, 28)


@pytest.mark.more
def test_result_shares_the_optimizer_that_the_trainer_has_saved(tmp_path):
    job = create_job(tmp_path, "return", "saving_trainer").run()
    (own,) = tmp_path.rglob("checkpoint-28")
    (result,) = job.job_dir.glob("checkpoints/*/step-*")
    assert [path.name for path in result.iterdir() if path.stat().st_nlink > 1] == ["optimizer.pt"]
    assert (own / "optimizer.pt").samefile(result / "optimizer.pt")
    assert_result_is_loaded(job, 28)
