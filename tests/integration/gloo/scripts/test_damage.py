"""Tests which damage the ranks of a script report, and the state to which they then return."""

import re

import pytest

from disttrain_contract.env import CheckpointConfig
from disttrain_contract.messages import Finding, Progress
from support.harness.local_run import OUT, SCRIPTS, with_fault
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch


CLIENT = ["python", SCRIPTS / "clients/with_loop.py"]
ODD_LOOP = ["python", SCRIPTS / "odd_numerics.py", "--output-dir", OUT]


def create_job(folder, command, env, checkpoint_steps=7, **settings):
    settings.setdefault("checkpoint", CheckpointConfig(every_steps=checkpoint_steps))
    return ScriptJob(folder, command, env=env, resume_loops=True, snapshot_every_steps=7, **settings)


def list_findings(job):
    return [(finding.failure_class, finding.ranks) for finding in dict.fromkeys(job.reports.of(Finding))]


def test_returning_nan_names_its_rank(tmp_path):
    job = create_job(tmp_path, CLIENT, {"DAMAGE": "nan:11:1 nan:11:2"}).run(failures=2)
    assert list_findings(job) == [("NonFinite", ()), ("NonFinite", (1,))]


def test_infinite_moment_is_healed(tmp_path):
    job = create_job(tmp_path, CLIENT, {"DAMAGE": "moment:11:1"}, ranks=3).run(failures=1)
    assert list_findings(job) == [("NonFinite", (1,))] and len(set(re.findall(r"digest=(\w+)", job.log))) == 1


def test_only_real_nan_restarts_the_ranks(tmp_path):
    """The script saves the NaN, and GradScaler then skips all further updates."""
    job = create_job(tmp_path, ODD_LOOP, {"NAN_STEP": "25"}, recovers_from_memory=False).run(failures=1)
    assert list_findings(job) == [("NonFinite", ())]
    assert job.reports.restores[-1].source == "volume"
    assert job.digests == run_plain(tmp_path, ODD_LOOP).digests


def test_collapsed_loss_scale_is_healed(tmp_path):
    job = create_job(tmp_path, ODD_LOOP, {"BAD_GRADIENT_STEP": "16"}).run(failures=1)
    assert list_findings(job) == [("NonFinite", (1,))]
    assert job.digests == run_plain(tmp_path, ODD_LOOP).digests


@pytest.mark.parametrize(("checkpoint_steps", "is_saved"), [(100, False), (7, True)])
def test_skipped_steps_are_repeated_or_reported(tmp_path, checkpoint_steps, is_saved):
    job = create_job(tmp_path, ODD_LOOP, {"BAD_GRADIENT_STEP": "16", "FUSED": "1"}, checkpoint_steps)
    assert any(job.start() for _ in range(3))
    assert list_findings(job)[-1] == ("NonFinite", (1,))
    assert ("GradScaler had skipped" in str(job.recovery)) == is_saved


def test_nan_in_one_shard_is_not_saved(tmp_path):
    job = create_job(
        tmp_path, with_fault("none", 0, 0, "large_loop.py", "fsdp", "--nan-step=16"), {}, checkpoint=save_every(8)
    )
    assert not job.start()
    assert list_findings(job)[0][0] == "NonFinite"
    assert [path.name for path in job.job_dir.glob("checkpoints/*/step-*")] == ["step-00000008"]


@pytest.mark.parametrize("framework", [pytest.param(None, id="loop"), "trainer", "lightning"])
def test_save_at_spike_keeps_earlier_checkpoint(tmp_path, framework):
    command = ["python", SCRIPTS / f"clients/with_{framework or 'loop'}.py"]
    settings = {"checkpoint": save_every(20, keep=1), "recovers_from_memory": False, "resume_loops": not framework}
    job = ScriptJob(tmp_path, command, env={"SPIKE_STEP": "40"}, framework=framework, ranks=1, **settings).run()
    spike = job.reports.progress.loss_spike
    assert (spike.step, spike.checkpoint_step) == (40, 20)
    assert list(job.job_dir.glob("checkpoints/*/step-00000020"))


def test_chosen_step_needs_a_checkpoint(tmp_path):
    create_job(tmp_path, CLIENT, {}).run()
    job = create_job(tmp_path, CLIENT, {}, checkpoint=save_every(7, resume_from_step=3))
    assert not job.start() and not job.reports.of(Progress)
    assert job.reports.all_failed_with("that step has no checkpoint. Choose one of")


@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_nan_and_flip_in_last_step_are_healed(tmp_path, framework):
    command, options = ["python", SCRIPTS / f"clients/with_{framework}.py"], {"framework": framework, "ranks": 3}
    job = ScriptJob(tmp_path, command, env={"DAMAGE": "nan:11:1 flip:32:2"}, snapshot_every_steps=7, **options)
    assert list_findings(job.run(failures=2)) == [("NonFinite", ()), ("Divergence", (1,))]
    assert job.restores == ["memory 7", "memory 28"] and job.reports.progress.loss_spike is None
    job.assert_all_restored(repeated_steps=3 + 4)
    (digest,) = set(re.findall(r"digest=(\w+)", run_plain(tmp_path, command, **options).log))
    assert re.findall(r"digest=(\w+)", job.log) == [digest] * 3
