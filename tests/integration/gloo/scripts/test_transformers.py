"""Unchanged Hugging Face Trainer scripts with faults, compared with undisturbed runs without the runtime."""

import re
import shutil

import pytest

from disttrain_contract.env import CheckpointConfig
from disttrain_contract.messages import LoggedMetrics
from support.harness.local_run import OUT, SCRIPTS, count_repeated_steps, with_fault
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch


def run_recipe(folder, recipe, faults, *, loses_memory_at=None, ranks=2, out=OUT, env=None, **settings):
    """Run a recipe with faults, and check its result. The fault at the step `loses_memory_at` takes the snapshots."""
    command = ["python", SCRIPTS / "hf_recipes.py", recipe, "--output-dir"]
    options = {"ranks": ranks, "framework": "trainer"}
    job = ScriptJob(folder, [*command, out], env={"FAULTS": faults, **(env or {})}, **options, **settings)
    for fault in faults.split():
        assert not job.start() and (job.job_dir / f"killed-{fault}").exists()
        if fault.endswith(f":{loses_memory_at}"):
            job.memory.clear()
    assert job.run().digests == run_plain(folder, [*command, OUT], **options).digests
    return job


def list_written_steps(job):
    """Return the step of each checkpoint that the Trainer has written to the script's `output_dir`."""
    return [int(step) for step in re.findall(r"the script writes checkpoint-(\d+)", job.log)]


def test_repeated_steps_are_logged_evaluated_and_saved_once(tmp_path):
    """The script replaces the Trainer's loop, so that the runtime has only the events of the callbacks."""
    faults = "1:on_step_begin:7 0:on_prediction_step:12 1:on_save:16 0+1:on_step_begin:23"
    settings = {"snapshot_every_steps": 5, "checkpoint": save_every(1000)}
    job = run_recipe(tmp_path, "evaluation", faults, loses_memory_at=23, env={"OWN_LOOP": "1"}, **settings)
    assert job.restores == ["memory 5", "memory 10", "memory 16", "volume 20"]
    job.assert_all_restored(repeated_steps=[2, 2, 0, 3])
    assert list_written_steps(job) == [4, 8, 12, 16, 20, 24]
    assert {path.name for path in (job.job_dir / "out").iterdir()} == {"checkpoint-4", "checkpoint-24"}
    logged = [each.step for each in job.reports.of(LoggedMetrics) if "loss" in each.values]
    assert logged == [3, 6, 6, 9, 12, 12, 15, 18, 21, 21, 24], "only a repeated step is logged again"


def test_save_at_end_of_epoch_takes_snapshot(tmp_path):
    faults = "1:on_step_begin:9 0:on_prediction_step:14 0:on_save:21 1:on_save:42"
    job = run_recipe(tmp_path, "epochs", faults, env={"LOSES_FILE_AT": "21"}, snapshot_every_steps=5)
    assert job.restores == ["memory 7", "memory 10", "memory 21", "memory 42"]
    job.assert_all_restored(repeated_steps=[2, 4, 0, 0])
    assert list_written_steps(job) == [7, 14, 21, 21, 28, 35, 42]


def test_state_is_kept_after_save_only_model(tmp_path):
    """The ranks agree on that step in the background. The second fault repeats a save and its rotation."""
    checkpoint = CheckpointConfig(every_seconds=600, has_default_interval=True, asynchronous=False)
    faults = "1:on_step_begin:11 0:on_save:16"
    job = run_recipe(tmp_path, "model-only", faults, recovers_from_memory=False, checkpoint=checkpoint)
    first, second = (int(restore.removeprefix("volume ")) for restore in job.restores)
    assert first in (9, 10, 11) and second in (13, 14, 15)
    repeated = [count_repeated_steps(restored=first, completed=11), count_repeated_steps(restored=second, completed=16)]
    job.assert_all_restored(repeated_steps=repeated)
    assert {path.name for path in (job.job_dir / "out").iterdir()} == {"checkpoint-4", "checkpoint-24"}


def test_weights_around_a_save_are_not_restored(tmp_path):
    job = run_recipe(tmp_path, "wrapped-save", "0:on_step_begin:9", ranks=1, snapshot_every_steps=5)
    assert job.restores == ["memory 7"]
    job.assert_all_restored(repeated_steps=[2])


def test_kill_during_a_save(tmp_path):
    """The script itself names the torn checkpoint-20. The test of the state after the first step saves too."""
    command = with_fault("kill-save", 0, 7, "hf_trainer.py", "--resume")
    job = ScriptJob(tmp_path, command, framework="trainer", env={"STEP_SECONDS": "0.1"}, recovers_from_memory=False)
    job.run(failures=1)
    assert job.digests == run_plain(tmp_path, with_fault("none", 0, 0, "hf_trainer.py"), framework="trainer").digests
    assert job.restores == ["volume 10"]
    assert "checkpoint skipped: step 20" in job.log


def test_three_ranks_survive_failures_anywhere_in_the_loop(tmp_path):
    """Each step has a snapshot, so that the ranks also resume at each of these positions."""
    faults = (
        "1:on_optimizer_step:1 0:on_substep_end:3 2:on_prediction_step:8 0:on_epoch_end:10 0:on_save:12 "
        "1+2:on_step_begin:15 0+1+2:on_step_begin:17 0+1+2:on_step_begin:19 1:on_log:21"
    )
    settings = {"snapshot_every_steps": 1, "checkpoint": save_every(1000)}
    job = run_recipe(tmp_path, "evaluation", faults, loses_memory_at=19, ranks=3, **settings)
    steps = (1, 3, 8, 10, 12, 15, 17)
    assert job.restores == [*(f"memory {step}" for step in steps), "volume 16", "memory 21"]
    # Only the steps of the start that saved checkpoint 16 can be compared, and it made just one more.
    job.assert_all_restored(repeated_steps=[0] * len(job.restores))
    assert job.reports.progress.step < job.reports.progress.total_steps, "early stopping ended the run"
    assert "eval_loss" in job.reports.progress.metrics


def test_adapter_on_a_stream_with_output_outside_the_volume(tmp_path):
    faults = "0:on_step_begin:3 1:on_optimizer_step:8 0+1:on_step_begin:14"
    options = {"out": tmp_path / "disk", "checkpoint": save_every(1000)}
    job = run_recipe(tmp_path, "adapter", faults, loses_memory_at=14, snapshot_every_steps=3, **options)
    assert job.restores == ["memory 3", "memory 6", "volume 10"]
    job.assert_all_restored(repeated_steps=[0, 2, 4])


def test_converted_weights_are_restored(tmp_path):
    faults = "1:on_step_begin:2 0+1:on_step_begin:5"
    job = run_recipe(
        tmp_path, "experts", faults, loses_memory_at=5, snapshot_every_steps=2, checkpoint=save_every(1000)
    )
    assert job.restores == ["memory 2", "volume 3"]
    job.assert_all_restored(repeated_steps=[0, 2])
    assert set(re.findall(r"best model is loaded: (\w+)", job.log)) == {"True"}


def test_job_starts_at_checkpoint_that_script_names(tmp_path):
    undisturbed = with_fault("none", 0, 0, "hf_trainer.py")
    earlier = ScriptJob(tmp_path / "earlier", undisturbed, framework="trainer").run()
    shutil.copytree(earlier.job_dir / "out/checkpoint-30", tmp_path / "job/out/checkpoint-30")
    command = with_fault("kill", 0, 6, "hf_trainer.py", "--resume")
    job = ScriptJob(tmp_path, command, framework="trainer", snapshot_every_steps=4).run(failures=1)
    assert job.restores == ["script 30", "memory 32"]
    job.assert_restored("memory", 32, repeated_steps=3)
    assert job.digests == run_plain(tmp_path, undisturbed, framework="trainer").digests
