"""Unchanged Lightning scripts recover, and end with the weights of an undisturbed run without the runtime."""

import multiprocessing
import re

import pytest

from disttrain_contract.env import CheckpointConfig
from support.harness.local_run import OUT, SCRIPTS, with_fault
from support.harness.script_job import (
    DEFAULT_CHECKPOINTS,
    ScriptJob,
    run_plain,
    save_every,
)

pytestmark = pytest.mark.torch


@pytest.fixture(scope="module")
def plain_digests(tmp_path_factory):
    command = with_fault("none", 0, 0, "lightning_fit.py", "--devices=2")
    return run_plain(tmp_path_factory.mktemp("fit"), command, framework="lightning").digests


def create_fit(folder, *arguments, fault="none", step=0, **settings):
    command = with_fault(fault, 0, step, "lightning_fit.py", "--devices=2", *arguments)
    settings.setdefault("checkpoint", DEFAULT_CHECKPOINTS)
    return ScriptJob(folder, command, framework="lightning", snapshot_every_steps=1, **settings)


def run_variant(folder, variant, faults, *arguments, snapshot_steps, repeated_steps, ranks=2, **checkpoint):
    """Run a variant with faults, and check its result. Snapshots are off if `snapshot_steps` is None."""
    command = ["python", SCRIPTS / "lightning_variants.py", "--output-dir", OUT, "--variant", variant]
    job = ScriptJob(
        folder,
        [*command, *arguments],
        framework="lightning",
        ranks=ranks,
        env={"FAULTS": faults},
        snapshot_every_steps=snapshot_steps,
        recovers_from_memory=snapshot_steps is not None,
        checkpoint=CheckpointConfig(**checkpoint) if checkpoint else DEFAULT_CHECKPOINTS,
    ).run(failures=len(faults.split()))
    assert "not saved" not in job.log
    assert set(re.findall(r"fault: (\S+)", job.log)) == set(faults.split())
    assert job.digests == run_plain(folder, command, framework="lightning", ranks=ranks).digests
    job.assert_all_restored(repeated_steps=repeated_steps)
    return job


@pytest.mark.parametrize("every_epochs", ["1", "2"])
def test_reloaded_loader_is_built_as_before(tmp_path, every_epochs):
    command, settings = (
        ["python", SCRIPTS / "lightning_reloads.py", every_epochs],
        {"framework": "lightning", "ranks": 1},
    )
    job = ScriptJob(tmp_path, command, env={"FAULTS": "0@18 0@23"}, snapshot_every_steps=4, **settings).run(failures=2)
    assert job.restores == ["memory 16", "memory 20"]
    assert job.digests == run_plain(tmp_path, command, **settings).digests
    job.assert_all_restored(repeated_steps=[2, 3])


def test_generated_run_name_resumes(tmp_path):
    command = ["python", SCRIPTS / "lightning_run_name.py"]
    settings = {"checkpoint": CheckpointConfig(every_steps=10), "recovers_from_memory": False}
    job = ScriptJob(tmp_path, command, framework="lightning", ranks=1, **settings).run(failures=1)
    assert job.restores == ["volume 20"]
    assert not (job.recovery.unchecked or job.not_restored or job.recovery.difference)


def test_three_ranks_recover_anywhere_in_an_epoch(tmp_path):
    faults = "0:forward:4 1:update:10 0:validation:20 2:forward:20 1:epoch-end:30 0:save:10 all:forward:43"
    job = run_variant(tmp_path, "epochs", faults, ranks=3, every_steps=7, snapshot_steps=1, repeated_steps=0)
    assert job.restores == [f"memory {step}" for step in (4, 9, 10, 20, 20, 30, 43)]
    assert {"val_loss", "train_accuracy"} <= job.reports.progress.metrics.keys()


def test_accumulation_with_workers_and_max_steps(tmp_path):
    """Lightning's own resume would run an epoch of one batch here, and repeat the order of epoch 0."""
    faults, package = "1:update:2 0:forward:6 all:forward:8 1:update:14", "--package=pytorch_lightning"
    job = run_variant(tmp_path, "steps", faults, package, every_steps=4, snapshot_steps=1, repeated_steps=0)
    assert job.restores == ["memory 1", "memory 6", "memory 8", "memory 13"]


def test_state_in_a_callback_is_restored(tmp_path):
    faults = "1:update:7 0:forward:14 all:forward:19 1:forward:26 all:finished:30"
    job = run_variant(tmp_path, "callback", faults, snapshot_steps=4, repeated_steps=2 + 2 + 3 + 2)
    assert job.restores == ["memory 4", "memory 12", "memory 16", "memory 24", "volume 30"]


def test_snapshot_leaves_out_frozen_weights(tmp_path):
    job = run_variant(tmp_path, "frozen", "0:forward:7", ranks=1, snapshot_steps=4, repeated_steps=3)
    assert job.restores == ["memory 4"]
    assert job.reports.progress.snapshot.bytes < 1_000_000


@pytest.mark.parametrize(
    ("variant", "faults", "restores"),
    [
        ("manual", "0:forward:18 1:between:31", ["memory 18", "memory 30"]),
        ("swa", "1:forward:10 0:forward:20 1:forward:26", ["memory 10", "memory 20", "memory 26"]),
    ],
    ids=["manual", "swa"],
)
def test_variant_resumes_from_memory(tmp_path, variant, faults, restores):
    job = run_variant(tmp_path, variant, faults, every_steps=7, snapshot_steps=1, repeated_steps=0)
    assert job.restores == restores


def test_stateful_loader_keeps_each_ranks_position_in_a_checkpoint(tmp_path):
    job = run_variant(tmp_path, "stream", "all:forward:18", every_steps=4, snapshot_steps=None, repeated_steps=2)
    assert job.restores == ["volume 16"]


def test_unknown_strategy_restarts_from_the_checkpoint(tmp_path):
    job = run_variant(tmp_path, "sharded", "1:forward:18", every_steps=7, snapshot_steps=1, repeated_steps=4)
    assert job.restores == ["volume 14"]
    assert job.instrumentation.recovery == "Checkpoint"
    assert "OwnStrategy" in job.instrumentation.message


def test_finished_folds_are_restored(tmp_path):
    faults = "1:forward:6 0:forward:38"
    job = run_variant(tmp_path, "folds", faults, every_steps=4, keep=1, snapshot_steps=4, repeated_steps=2 + 2)
    assert job.restores == ["memory 4", "volume 20", "memory 16"]
    assert [path.name for path in job.job_dir.glob("checkpoints/*/step-*")] == ["step-00000020"] * 3


def test_checkpoint_follows_that_of_the_script(tmp_path):
    job = run_variant(tmp_path, "epochs", "0:forward:9 0:forward:19", ranks=1, snapshot_steps=None, repeated_steps=8)
    assert job.restores == ["volume 11"]


def test_sigterm_saves_and_a_damaged_checkpoint_is_skipped(tmp_path, plain_digests):
    gate, other_processes = tmp_path / "gate", set(multiprocessing.active_children())
    job = create_fit(
        tmp_path, "--resume", fault="pause", step=23, env={"FAULT_GATE": str(gate), "STEP_SECONDS": "0.05"}
    )

    def stop_at_pause():
        if "fault: pause" in job.log and not gate.exists():
            for rank in set(multiprocessing.active_children()) - other_processes:
                rank.terminate()
            gate.touch()

    job.start(until=stop_at_pause)
    assert "final rank" not in job.log and not job.restores
    *_, previous, newest = sorted(job.job_dir.glob("checkpoints/call-0001/step-*"))
    assert f"stopped at step {int(newest.name[5:])} after SIGTERM" in job.log

    for path in (newest / "model.ckpt", job.job_dir / "out/last.ckpt"):
        path.write_bytes(path.read_bytes()[:1000])
    rerun = create_fit(tmp_path, "--resume", fault="pause", step=23).run()
    assert rerun.restores == [f"volume {int(previous.name[5:])}"]
    assert "model.ckpt has 1000 bytes" in rerun.log
    assert rerun.digests == plain_digests


def test_starts_from_a_named_checkpoint_and_continues_with_more_epochs(tmp_path, plain_digests):
    first = create_fit(tmp_path / "first", "--epochs=2").run()
    (tmp_path / "second/job/out").mkdir(parents=True)
    (tmp_path / "second/job/out/last.ckpt").write_bytes((first.job_dir / "out/last.ckpt").read_bytes())

    second = create_fit(tmp_path / "second", "--resume", fault="kill", step=3).run(failures=1)
    assert "step 5 loss" not in second.log
    assert second.restores[-1] == "memory 22"
    assert second.digests == plain_digests

    third = create_fit(tmp_path / "first", checkpoint=save_every(1000, resume="Always")).run()
    assert third.restores == ["volume 20"]
    assert third.digests == plain_digests


def test_gathered_root_of_sharded_model(tmp_path):
    command = ["python", SCRIPTS / "sharded_lightning.py", "--output-dir", OUT, "--manual"]
    settings = {"framework": "lightning", "checkpoint": CheckpointConfig(every_steps=10), "snapshot_every_steps": 5}
    job = ScriptJob(tmp_path, command, env={"FAULTS": "1:all:13:rank 2:0:18:rank"}, **settings)
    assert not job.start()
    job.memory.clear()
    assert job.run(failures=1).restores == ["volume 10", "memory 15"]
    job.assert_all_restored(repeated_steps=3 + 3)
    assert job.not_recoverable == ()

    rerun = ScriptJob(tmp_path, command, **settings).run()
    assert rerun.restores == ["volume 20"]
    assert "not saved" not in job.log + rerun.log
    assert job.digests == rerun.digests == run_plain(tmp_path, command, framework="lightning").digests
