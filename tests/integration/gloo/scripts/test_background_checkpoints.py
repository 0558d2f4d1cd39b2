"""Training goes on while a checkpoint is copied and written, and continues from it with the undisturbed weights."""

import re

import pytest

from disttrain.sdk.export import FolderSource, export_model
from disttrain_contract.messages import CheckpointProblem, Finding
from support.cases import more
from support.harness.local_run import OUT, SCRIPTS, with_fault
from support.harness.script_job import DEFAULT_CHECKPOINTS, ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch
HELD = ["python", SCRIPTS / "with_held_writes.py"]


def create_job(folder, kind, mode, **settings):
    command = [*HELD, mode, SCRIPTS / "large_states.py", "--output-dir", OUT, kind]
    settings |= {"checkpoint": DEFAULT_CHECKPOINTS, "snapshot_every_steps": 5}
    return ScriptJob(folder, command, env={"FAULT": "kill"}, framework=get_framework(kind), **settings)


def get_framework(kind):
    return kind if kind in ("trainer", "lightning") else None


def find_background_step(job):
    return int(re.search(r"step (\d+) is saved from a copy in the background", job.log)[1])


def list_steps(job):
    return sorted(int(path.name.removeprefix("step-")) for path in job.job_dir.glob("checkpoints/*/step-*"))


def assert_undisturbed(job, kind):
    command = ["python", SCRIPTS / "large_states.py", "--output-dir", OUT, kind]
    assert job.digests == run_plain(job.folder, command, framework=get_framework(kind)).digests


@pytest.mark.parametrize("kind", ["trainer", *more("lightning", "protect")])
def test_training_continues_during_the_write(tmp_path, kind):
    job = create_job(tmp_path, kind, "plain", workers=2)
    assert not job.start()
    step = find_background_step(job)
    writes = re.findall(rf"a thread writes (\S+) of step {step} after (\d+) more steps", job.log)
    expected = {"trainer": {"model.safetensors", "optimizer.pt"}, "lightning": {"model.ckpt"}}
    assert {name for name, _ in writes} == expected.get(kind, {"model.safetensors"})
    assert all(int(steps) >= 2 for _, steps in writes)
    job.memory.clear()
    assert job.run().restores == [f"volume {step}"]
    assert job.recovery.checked and not job.not_restored and not job.recovery.unchecked
    assert_undisturbed(job, kind)


@pytest.mark.more
@pytest.mark.parametrize("kind", ["trainer", "fsdp"])
def test_discarded_copy_is_followed_by_another_checkpoint(tmp_path, kind):
    job = create_job(tmp_path, kind, "discard", resume_loops=kind == "fsdp")
    assert not job.start()
    (step,) = list_steps(job)
    assert step > find_background_step(job)
    assert not job.reports.of(CheckpointProblem) and "not saved" not in job.log
    job.memory.clear()
    assert job.run().restores == [f"volume {step}"]
    assert_undisturbed(job, kind)


@pytest.mark.more
def test_damaged_state_gets_no_checkpoint(tmp_path):
    job = create_job(tmp_path, "trainer", "flip")
    assert not job.start()
    assert {finding.failure_class for finding in job.reports.of(Finding)} == {"Divergence"}
    assert find_background_step(job) and not list_steps(job)


@pytest.mark.more
def test_failed_write_commits_nothing(tmp_path):
    job = create_job(tmp_path, "trainer", "broken")
    assert not job.start()
    assert [problem.step for problem in job.reports.of(CheckpointProblem)] == [find_background_step(job)]
    assert not list_steps(job) and not list(job.job_dir.glob("checkpoints/*/.writing-*"))


@pytest.mark.more
def test_checkpoint_of_a_pretrained_model_is_loaded_by_transformers(tmp_path):
    from transformers import AutoModelForCausalLM

    script = with_fault("kill", 0, 12, "hf_trainer.py", "--save-steps", "1000")[1:]
    job = ScriptJob(tmp_path, [*HELD, "small", *script], framework="trainer", checkpoint=save_every(9))
    assert not job.start() and "a thread writes model.safetensors of step 9" in job.log
    (checkpoint,) = job.job_dir.glob("checkpoints/*/step-00000009")
    for folder in (checkpoint, export_model(FolderSource(checkpoint), tmp_path / "model").path):
        _, info = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
        assert not any(info.values())
    job.memory.clear()
    assert job.run().restores == ["volume 9"]
    assert job.digests == run_plain(tmp_path, with_fault("none", 0, 0, "hf_trainer.py"), framework="trainer").digests
