"""Unchanged Lightning scripts under `disttrain run --local`, compared with undisturbed runs of plain torchrun."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from tests.support.harness.local_run import (
    ONE_POD,
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
    reference_digests,
    with_fault,
)

pytestmark = pytest.mark.torch

VARIANTS = "lightning_variants.py"
FAIL_ON_HANG = {"onReason": "Hang", "action": "Fail"}
TWO_NODES = ("--num-nodes", "2")


def expect_plain_digests() -> dict[int, str]:
    return reference_digests("lightning_fit.py", "--devices", "2")


def list_restores(run: LocalRun) -> list[str]:
    """Return each resume that rank zero has logged, as in "memory 25" or "checkpoint 20"."""
    found = re.findall(r"resuming at step (\d+) from a snapshot in memory|restored from step (\d+)", run.log)
    return [f"memory {memory}" if memory else f"checkpoint {stored}" for memory, stored in found]


def run_variant(
    folder: Path, variant: str, faults: str, *arguments: str, workers: int = 2, repeated_steps: int, **spec
):
    """Run a variant with faults, check its result against plain torchrun, and return the run and the job's status."""
    command = ["python", SCRIPTS / VARIANTS, "--output-dir", OUT, "--variant", variant, *arguments]
    recovery = {"budget": {"failures": 20}, "rules": [FAIL_ON_HANG]}
    spec["recovery"] = recovery | spec.get("recovery", {})
    with LocalRun(folder, command, env={"FAULTS": faults}, workers=workers, **spec) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert "not saved" not in run.log
    assert set(re.findall(r"fault: (\S+)", run.log)) == set(faults.split())
    assert run.digests == reference_digests(VARIANTS, "--variant", variant, ranks=workers)
    assert_restored(run.job, repeated_steps=repeated_steps)
    return run, status


def test_steps_since_the_snapshot_are_repeated(tmp_path):
    """The second failure comes after the script has saved step 30 and deleted an older file, which it does again."""
    run, status = run_variant(tmp_path, "epochs", "1:forward:18 0:forward:30", snapshot_steps=4, repeated_steps=2 + 2)
    assert list_restores(run) == ["memory 16", "memory 28"]
    recovery = status["recovery"]["last"]
    assert (recovery["source"], recovery["restoredStep"], recovery["lostSteps"]) == ("memory", 28, 2)
    assert recovery["method"] == "Memory" and recovery["recoverSeconds"] > 0

    assert status["instrumentation"]["integration"] == "Lightning"
    progress, checkpoint = status["progress"], status["checkpoint"]["lastCommitted"]
    assert (progress["step"], progress["totalSteps"], progress["epoch"]) == (50, 80, 4)
    assert checkpoint["step"] == run.curves.checkpoints[-1].step == 50
    assert {"manifest.json", "model.ckpt"} <= {path.name for path in Path(checkpoint["path"]).iterdir()}
    losses = run.curves.series["loss"]
    assert losses[0][0] <= 18
    assert losses[-1] == (50, pytest.approx(progress["loss"]))


@pytest.mark.release
def test_old_version_restarts_from_memory(tmp_path):
    packages = {"PYTHONPATH": f"{ensure_overlay('lightning-2.5')}{os.pathsep}{build_environment()['PYTHONPATH']}"}
    command = ["python", SCRIPTS / VARIANTS, "--output-dir", OUT, "--variant", "epochs"]
    with LocalRun(
        tmp_path, command, env={"FAULTS": "0:forward:4 1:update:17", **packages}, workers=2, snapshot_steps=1
    ) as run:
        status = run.wait()["status"]

    assert status["state"] == "Succeeded"
    assert run.digests == reference_digests(VARIANTS, "--variant", "epochs", env=packages)
    assert list_restores(run) == ["memory 4", "memory 16"]
    assert status["recovery"]["last"]["method"] == "Memory"
    assert_restored(run.job, repeated_steps=0)


@pytest.mark.more
def test_generated_run_name_resumes_and_is_named(tmp_path):
    command = ["python", SCRIPTS / "lightning_run_name.py"]
    spec = {"checkpoint": {"everySteps": 10}, "recovery": {"fromMemory": False}}
    with LocalRun(tmp_path, command, workers=1, snapshot_steps=None, **spec) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert list_restores(run) == ["checkpoint 20"]
    assert "model.hparams.run_name" in next(c["message"] for c in status["conditions"] if c["type"] == "RecoveryExact")


@pytest.mark.more
def test_generated_run_name_resumes_without_a_volume(tmp_path):
    with LocalRun(
        tmp_path, ["python", SCRIPTS / "lightning_run_name.py"], checkpoint=None, snapshot_steps=1, **ONE_POD
    ) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert list_restores(run) == ["memory 25"]


@pytest.mark.more
def test_three_ranks_recover_anywhere_in_an_epoch(tmp_path):
    faults = "0:forward:4 1:update:10 0:validation:20 2:forward:20 1:epoch-end:30 0:save:10 all:forward:43"
    run, status = run_variant(
        tmp_path, "epochs", faults, workers=3, checkpoint={"everySteps": 7}, snapshot_steps=1, repeated_steps=0
    )
    assert list_restores(run) == [f"memory {step}" for step in (4, 9, 10, 20, 20, 30, 43)]
    assert {"val_loss", "train_accuracy"} <= status["progress"]["metrics"].keys()


@pytest.mark.more
def test_accumulation_with_workers_and_max_steps(tmp_path):
    """Lightning's own resume would run an epoch of one batch here, and repeat the order of epoch 0."""
    faults = "1:update:2 0:forward:6 all:forward:8 1:update:14"
    run, _ = run_variant(
        tmp_path,
        "steps",
        faults,
        "--package",
        "pytorch_lightning",
        checkpoint={"everySteps": 4},
        snapshot_steps=1,
        repeated_steps=0,
    )
    assert list_restores(run) == ["memory 1", "memory 6", "memory 8", "memory 13"]


@pytest.mark.more
def test_state_in_a_callback_is_restored(tmp_path):
    faults = "1:update:5 0:forward:13 all:forward:22 1:forward:26 all:finished:30"
    run, _ = run_variant(tmp_path, "callback", faults, snapshot_steps=1, repeated_steps=0)
    assert list_restores(run) == ["memory 4", "memory 13", "memory 22", "memory 26", "checkpoint 30"]


@pytest.mark.more
def test_snapshot_leaves_out_frozen_weights(tmp_path):
    run, status = run_variant(tmp_path, "frozen", "0:forward:5", workers=1, snapshot_steps=1, repeated_steps=0)
    assert list_restores(run) == ["memory 5"]
    assert status["recovery"]["snapshot"]["bytes"] < 1_000_000


@pytest.mark.more
@pytest.mark.parametrize(
    ("variant", "faults", "restores"),
    [
        ("manual", "0:forward:18 1:between:31", ["memory 18", "memory 30"]),
        ("swa", "1:forward:10 0:forward:20 1:forward:26", ["memory 10", "memory 20", "memory 26"]),
    ],
    ids=["manual", "swa"],
)
def test_variant_resumes_from_memory(tmp_path, variant, faults, restores):
    run, _ = run_variant(tmp_path, variant, faults, checkpoint={"everySteps": 7}, snapshot_steps=1, repeated_steps=0)
    assert list_restores(run) == restores


@pytest.mark.more
def test_stateful_loader_keeps_each_ranks_position_in_a_checkpoint(tmp_path):
    spec = {"checkpoint": {"everySteps": 4}, "recovery": {"fromMemory": False}}
    run, _ = run_variant(tmp_path, "stream", "all:forward:17", snapshot_steps=None, repeated_steps=0, **spec)
    assert list_restores(run) == ["checkpoint 16"]


@pytest.mark.more
def test_unknown_strategy_restarts_from_the_checkpoint(tmp_path):
    run, status = run_variant(
        tmp_path, "sharded", "1:forward:18", checkpoint={"everySteps": 7}, snapshot_steps=1, repeated_steps=4
    )
    assert list_restores(run) == ["checkpoint 14"]
    assert status["instrumentation"]["recovery"] == "Checkpoint"
    assert "OwnStrategy" in status["instrumentation"]["message"]


@pytest.mark.more
def test_finished_folds_are_restored(tmp_path):
    run, _ = run_variant(
        tmp_path,
        "folds",
        "1:forward:5 0:forward:37",
        checkpoint={"everySteps": 4, "keep": 1},
        snapshot_steps=1,
        repeated_steps=0,
    )
    assert list_restores(run) == ["memory 5", "checkpoint 20", "memory 17"]
    assert [path.name for path in run.job_dir.glob("checkpoints/*/step-*")] == ["step-00000020"] * 3


@pytest.mark.more
def test_checkpoint_follows_that_of_the_script(tmp_path):
    run, _ = run_variant(
        tmp_path,
        "epochs",
        "0:forward:9 0:forward:19",
        workers=1,
        recovery={"fromMemory": False},
        snapshot_steps=None,
        repeated_steps=8,
    )
    assert list_restores(run) == ["checkpoint 11"]


@pytest.mark.more
def test_sigterm_saves_and_a_damaged_checkpoint_is_skipped(tmp_path):
    command = with_fault("none", 0, 0, "lightning_fit.py", "--devices", "2", "--resume")
    with LocalRun(tmp_path, command, env={"STEP_SECONDS": "0.2"}, snapshot_steps=1, **ONE_POD) as run:
        run.wait_for_log("step 20 loss")
        run.wait_for_step(21)
        run.terminate()
        run.wait()
    assert not run.digests
    assert not list_restores(run)
    *_, previous, newest = sorted(run.job_dir.glob("checkpoints/call-0001/step-*"))
    assert f"stopped at step {int(newest.name[5:])} after SIGTERM" in run.log

    for path in (newest / "model.ckpt", run.job_dir / "out/last.ckpt"):
        path.write_bytes(path.read_bytes()[:1000])
    with LocalRun(tmp_path, command, snapshot_steps=1, **ONE_POD) as rerun:
        assert rerun.wait()["status"]["state"] == "Succeeded"
    assert list_restores(rerun) == [f"checkpoint {int(previous.name[5:])}"]
    assert "model.ckpt has 1000 bytes" in rerun.log
    assert rerun.digests == expect_plain_digests()


@pytest.mark.more
def test_stop_during_restart_stores_the_snapshot(tmp_path):
    """The replacement of rank zero never joins, so step 24 is only in memory."""
    wait = 'until [ "$RANK$TORCHELASTIC_RESTART_COUNT" != 01 ]; do echo "still $RANK"; sleep 1; done; exec "$@"'
    command = ["bash", "-c", wait, "bash", *with_fault("kill", 0, 25, "lightning_fit.py", *TWO_NODES)]
    with LocalRun(tmp_path, command, workers=2, launch="PerRank", snapshot_steps=1) as run:
        run.wait_for_log("still 0")
        run.terminate()
        run.wait()
    with LocalRun(tmp_path, command, workers=2, launch="PerRank", snapshot_steps=1) as rerun:
        rerun.wait()
    assert list_restores(rerun) == ["checkpoint 24"]
    assert not list(rerun.job_dir.glob("checkpoints/*/snapshot-*"))
    assert rerun.digests == expect_plain_digests()


@pytest.mark.more
def test_starts_from_a_named_checkpoint_and_continues_with_more_epochs(tmp_path):
    short = with_fault("none", 0, 0, "lightning_fit.py", *TWO_NODES, "--epochs", "2")
    with LocalRun(tmp_path / "first", short, workers=2, snapshot_steps=1) as first:
        first.wait()
    (tmp_path / "second/job/out").mkdir(parents=True)
    (tmp_path / "second/job/out/last.ckpt").write_bytes((first.job_dir / "out/last.ckpt").read_bytes())

    named = with_fault("kill", 0, 3, "lightning_fit.py", *TWO_NODES, "--resume")
    with LocalRun(tmp_path / "second", named, workers=2, snapshot_steps=1) as second:
        second.wait()
    assert "step 5 loss" not in second.log
    assert list_restores(second)[-1] == "memory 22"
    assert second.digests == expect_plain_digests()

    longer = with_fault("none", 0, 0, "lightning_fit.py", *TWO_NODES)
    with LocalRun(tmp_path / "first", longer, workers=2, checkpoint={"resume": "Always"}, snapshot_steps=1) as third:
        third.wait()
    assert list_restores(third) == ["checkpoint 20"]
    assert third.digests == expect_plain_digests()


@pytest.mark.more
def test_workers_that_never_meet_fail_the_job(tmp_path):
    """The row `none 0 0 lightning_fit.py --strategy auto`."""
    with LocalRun(
        tmp_path, with_fault("none", 0, 0, "lightning_fit.py", "--strategy", "auto"), workers=2, snapshot_steps=1
    ) as run:
        assert run.wait()["status"]["state"] == "Failed"
    assert not list(run.job_dir.glob("checkpoints/call-*"))


@pytest.mark.more
def test_repeated_tuner_does_not_count_as_starting_over(tmp_path: Path) -> None:
    command = with_fault("kill", 1, 70, "lightning_tuner.py")
    with LocalRun(tmp_path, command, env={"STEP_SECONDS": "0.03"}, snapshot_steps=1, **ONE_POD) as run:
        last = run.wait()["status"]["recovery"]["last"]
    warnings = [event["reason"] for event in run.events if event["type"] == "Warning"]
    assert (last["method"], warnings) == ("Memory", ["Signal"])
    assert last["lostSteps"] <= 1, "the other rank may have completed the interrupted step"
