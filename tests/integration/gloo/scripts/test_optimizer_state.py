"""State that is hard to carry gives the undisturbed weights after each kind of loss, or the ranks say why not."""

import pytest

from disttrain_contract.env import CheckpointConfig
from disttrain_contract.messages import RecoveryReport
from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import (
    DEFAULT_CHECKPOINTS,
    ScriptJob,
    run_plain,
)

pytestmark = pytest.mark.torch

TOY = ["python", SCRIPTS / "toy_states.py"]
FAULTS = "1@7 pod@18"


def run_job(folder, command, faults="", **settings):
    """Run a job to its end. `planned_faults.py` describes `faults`."""
    settings.setdefault("checkpoint", CheckpointConfig(every_steps=5))
    job = ScriptJob(folder, command, env={"FAULTS": faults}, **settings)
    for fault in faults.split():
        assert not job.start(until=lambda: job.log.count("waiting for the loss of the pod") == 2)
        if fault.startswith("pod@"):
            job.memory.clear()
    return job.run()


def run_toy_exactly(folder, case, faults, **settings):
    job = run_job(folder, [*TOY, case], faults, **settings)
    assert job.digests == run_plain(folder, [*TOY, case]).digests
    assert job.not_recoverable == ()
    assert not any(report.not_restored or report.difference for report in job.reports.of(RecoveryReport))
    assert "data position" in str(job.recovery.unchecked), "the toy framework does not check it"
    return job


@pytest.mark.parametrize(
    ("framework", "script", "checkpoint", "saved_step"),
    [
        ("lightning", "lightning_optimizers.py", DEFAULT_CHECKPOINTS, 16),  # One step after the script's save.
        ("trainer", "hf_optimizers.py", CheckpointConfig(every_steps=5), 15),
    ],
    ids=["lightning", "trainer"],
)
def test_zero_redundancy_is_exact(tmp_path, framework, script, checkpoint, saved_step):
    command = ["python", SCRIPTS / script, "--output-dir", OUT, "zero"]
    job = run_job(tmp_path, command, FAULTS, framework=framework, checkpoint=checkpoint, snapshot_every_steps=1)
    assert job.restores == ["memory 7", f"volume {saved_step}"]
    assert job.digests == run_plain(tmp_path, command, framework=framework).digests
    assert job.not_recoverable == ()
    job.assert_all_restored(repeated_steps=18 - saved_step)


def test_lost_state_is_named_before_any_fault(tmp_path):
    job = run_job(tmp_path, [*TOY, "iterator"], snapshot_every_steps=1)
    assert job.digests == run_plain(tmp_path, [*TOY, "iterator"]).digests
    assert any("decay" in loss and "Keep only tensors" in loss for loss in job.not_recoverable)


def test_own_state_of_each_rank_is_exact(tmp_path):
    """The ranks have their own weights, random updates and a large tensor outside the state dict."""
    job = run_toy_exactly(tmp_path, "own_state", FAULTS, snapshot_every_steps=5)
    assert job.restores == ["memory 5", "volume 15"]


def test_step_that_is_repeated_differently_is_named(tmp_path):
    job = run_job(tmp_path, [*TOY, "other_rate"], "1,2,3@13", ranks=4, snapshot_every_steps=5, allow_incomplete=True)
    assert job.digests != run_plain(tmp_path, [*TOY, "other_rate"], ranks=4).digests
    assert "repeated step 11 on rank 0 has the learning rate" in job.recovery.difference


def test_state_that_cannot_be_copied_returns_to_a_checkpoint(tmp_path):
    job = run_toy_exactly(tmp_path, "no_memory", "1@13", snapshot_every_steps=1)
    assert job.restores == ["volume 10"]
    assert "the state cannot be copied" in job.instrumentation.message
