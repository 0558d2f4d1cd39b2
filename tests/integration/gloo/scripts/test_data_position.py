"""The data position of each kind of loop after failures, compared with undisturbed runs without the runtime."""

import re

import pytest

from disttrain_contract.env import CheckpointConfig
from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import (
    ScriptJob,
    run_plain,
)

pytestmark = pytest.mark.torch


def describe_program(arguments):
    loop, *others = arguments.split()
    command = ["python", SCRIPTS / "data_sources.py", "--output-dir", OUT, loop, *others]
    return {"command": command, "framework": None if loop == "loop" else loop}


def run_with_faults(folder, arguments, faults, *, snapshot_steps, loses_memory=False, **settings):
    """Run a job to its end. With `loses_memory`, the snapshots are lost at the last fault."""
    job = ScriptJob(
        folder,
        env={"FAULTS": faults},
        checkpoint=CheckpointConfig(every_steps=5),
        snapshot_every_steps=snapshot_steps,
        resume_loops=arguments.startswith("loop"),
        **describe_program(arguments),
        **settings,
    )
    for _ in faults.split():
        assert not job.start()
    if loses_memory:
        job.memory.clear()
    assert re.findall(r"fault: (\S+)", job.run().log) == faults.split()
    return job


def test_failures_do_not_change_the_batches(tmp_path):
    """They are in the first epoch, at its end, twice in a later epoch, and with the loss of the snapshots."""
    arguments = "loop passes --plain"
    job = run_with_faults(tmp_path, arguments, "1:6 0:16 1:22 0:25 1:38", snapshot_steps=1, loses_memory=True)
    assert job.digests == run_plain(tmp_path, **describe_program(arguments)).digests
    assert job.reports.progress.step == 48
    assert job.restores == ["memory 6", "memory 16", "memory 22", "memory 25", "volume 35"]
    job.assert_all_restored(repeated_steps=3)
    assert "data position" in str(job.recovery.checked)


@pytest.mark.parametrize(
    "arguments",
    [
        "trainer generators --loader-workers 2 --persistent --plain --evaluate --evaluate-first",
        "trainer table --loader-workers 1 --persistent --subclass",
        "trainer rows --loader-workers 2",
        "lightning generators --loader-workers 2 --persistent --plain --evaluate --evaluate-first",
        "loop generators --loader-workers 2 --persistent --plain --evaluate",
    ],
)
def test_workers_continue_without_reading_again(tmp_path, arguments):
    job = run_with_faults(tmp_path, arguments, "1:28 0:34", snapshot_steps=5)
    assert job.digests == run_plain(tmp_path, **describe_program(arguments)).digests
    assert job.restores == ["memory 25", "memory 30"]
    assert "batches again" not in job.log
    # The losses of the first epoch are zero and confirm nothing. It has 16 steps with the Trainer, and otherwise 32.
    job.assert_all_restored(repeated_steps=3 + 4 if arguments.startswith("trainer") else 34 - 32)


def test_recovery_in_an_epoch_without_validation(tmp_path):
    arguments = "lightning generators --loader-workers 1 --persistent --plain --evaluate"
    arguments += " --epochs 4 --validation-epochs 2 --generator"
    job = run_with_faults(tmp_path, arguments, "1:37 0:72 1:83", snapshot_steps=5, loses_memory=True)
    assert job.restores == ["memory 35", "memory 70", "volume 80"]
    assert job.digests == run_plain(tmp_path, **describe_program(arguments)).digests
    job.assert_all_restored(repeated_steps=2 + 2 + 3)


def test_workers_of_an_unfinished_evaluation_are_reported(tmp_path):
    arguments = "lightning generators --loader-workers 1 --persistent --plain --evaluate --evaluation-batches 1"
    report = run_with_faults(tmp_path, arguments, "1:23", snapshot_steps=5).recovery
    assert not (report.not_restored or report.difference)
    assert re.search(r"the persistent workers of \S+validation", str(report.unchecked))
    assert "val_dataloaders[0]" in str(report.unchecked)


def test_other_order_is_reported(tmp_path):
    job = run_with_faults(tmp_path, "trainer clock --plain", "1:22", snapshot_steps=1, allow_incomplete=True)
    assert job.reports.progress.step == 48
    assert "the data position" in str(job.recovery.not_restored)


@pytest.mark.parametrize("loop", ["loop", "trainer"])
def test_short_epoch_does_not_discard_the_training(tmp_path, loop):
    """The last epoch has half of its batches, with or without a failure."""
    arguments = f"{loop} shrinking --plain"
    job = run_with_faults(tmp_path, arguments, "1:22", snapshot_steps=5)
    assert job.restores == ["memory 20"]
    assert job.digests == run_plain(tmp_path, **describe_program(arguments)).digests
    job.assert_all_restored(repeated_steps=2)
