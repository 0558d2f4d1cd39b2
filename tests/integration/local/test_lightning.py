"""Unchanged Lightning scripts under `disttrain run --local`, compared with undisturbed runs of plain torchrun."""

from __future__ import annotations

import os
import re
import signal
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


@pytest.mark.more
def test_default_snapshot_follows_the_scripts_checkpoint(tmp_path):
    run, status = run_variant(tmp_path, "epochs", "0:forward:12", workers=1, snapshot_steps=None, repeated_steps=0)
    assert list_restores(run) in (["memory 11"], ["memory 12"])
    assert status["recovery"]["last"]["source"] == "memory"


@pytest.mark.more
def test_status_after_a_killed_rank(tmp_path):
    """The row `kill 1 25`, Lightning, `--resume`."""
    with LocalRun(
        tmp_path, with_fault("kill", 1, 25, "lightning_fit.py", *TWO_NODES, "--resume"), workers=2, snapshot_steps=1
    ) as run:
        status = run.wait()["status"]

    assert status["state"] == "Succeeded"
    assert run.digests == expect_plain_digests()
    recovery, progress = status["recovery"]["last"], status["progress"]
    assert (recovery["source"], recovery["restoredStep"]) == ("memory", 24)
    assert recovery["lostSteps"] <= 1
    assert recovery["method"] == "Memory" and recovery["recoverSeconds"] > 0
    assert (progress["step"], progress["totalSteps"], progress["epoch"]) == (40, 40, 3)
    assert progress["loss"] > 0
    assert status["instrumentation"]["integration"] == "Lightning"
    checkpoint = status["checkpoint"]["lastCommitted"]
    assert checkpoint["step"] == 40
    assert {"manifest.json", "model.ckpt"} <= {path.name for path in Path(checkpoint["path"]).iterdir()}
    assert sorted(path.name for path in (run.job_dir / "out").iterdir()) == ["epoch=3-step=40.ckpt", "last.ckpt"]
    losses = run.curves.series["loss"]
    assert losses[0][0] < 25
    assert losses[-1] == (40, pytest.approx(progress["loss"]))
    assert run.curves.checkpoints[-1].step == 40


@pytest.mark.more
@pytest.mark.parametrize("version", ["2.5", "locked"])
def test_version_restarts_from_memory(tmp_path, version):
    packages = {}
    if version != "locked":
        overlay = ensure_overlay(f"lightning-{version}")
        packages["PYTHONPATH"] = f"{overlay}{os.pathsep}{build_environment()['PYTHONPATH']}"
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
@pytest.mark.parametrize(("from_memory", "restore"), [(False, "checkpoint 20"), (True, "memory 25")])
def test_generated_run_name_resumes_and_is_named(tmp_path, from_memory, restore):
    command = ["python", SCRIPTS / "lightning_run_name.py"]
    spec = {"checkpoint": {"everySteps": 10}, "recovery": {"fromMemory": from_memory}}
    with LocalRun(tmp_path, command, workers=1, snapshot_steps=1, **spec) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert list_restores(run) == [restore]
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
def test_stateful_loader_keeps_each_ranks_position(tmp_path):
    run, _ = run_variant(
        tmp_path,
        "stream",
        "1:update:4 0:forward:10 all:forward:17",
        checkpoint={"everySteps": 5},
        snapshot_steps=1,
        repeated_steps=0,
    )
    assert list_restores(run) == ["memory 3", "memory 10", "memory 17"]


@pytest.mark.more
def test_state_in_a_callback_is_restored(tmp_path):
    faults = "1:update:5 0:forward:13 all:forward:22 1:forward:26 all:finished:30"
    run, _ = run_variant(tmp_path, "callback", faults, snapshot_steps=1, repeated_steps=0)
    assert list_restores(run) == ["memory 4", "memory 13", "memory 22", "memory 26", "checkpoint 30"]


@pytest.mark.more
@pytest.mark.parametrize(
    ("variant", "faults", "restores"),
    [
        ("manual", "0:forward:18 1:between:31", ["memory 18", "memory 30"]),
        ("averaged", "0:forward:18 1:update:25", ["memory 18", "memory 24"]),
        ("swa", "1:forward:10 0:forward:20 1:forward:26", ["memory 10", "memory 20", "memory 26"]),
        ("hooked", "0:forward:18", ["memory 18"]),
        ("lbfgs", "0:forward:13", ["memory 13"]),
    ],
    ids=["manual", "averaged", "swa", "hooked", "lbfgs"],
)
def test_variant_resumes_from_memory(tmp_path, variant, faults, restores):
    run, _ = run_variant(tmp_path, variant, faults, checkpoint={"everySteps": 7}, snapshot_steps=1, repeated_steps=0)
    assert list_restores(run) == restores


@pytest.mark.more
@pytest.mark.parametrize(
    ("variant", "fault", "step", "repeated_steps"),
    [("manual", 18, 16, 0), ("steps", 8, 8, 0), ("stream", 17, 16, 0), ("callback", 19, 16, 3)],
)
def test_variant_resumes_from_a_checkpoint(tmp_path, variant, fault, step, repeated_steps):
    """The manual variant has two optimizers, so Lightning counts two steps for its one repeated batch."""
    spec = {"checkpoint": {"everySteps": 4}, "recovery": {"fromMemory": False}}
    run, _ = run_variant(
        tmp_path, variant, f"all:forward:{fault}", snapshot_steps=None, repeated_steps=repeated_steps, **spec
    )
    assert list_restores(run) == [f"checkpoint {step}"]


@pytest.mark.more
def test_snapshot_leaves_out_frozen_weights(tmp_path):
    run, status = run_variant(tmp_path, "frozen", "0:forward:5", workers=1, snapshot_steps=1, repeated_steps=0)
    assert list_restores(run) == ["memory 5"]
    assert status["recovery"]["snapshot"]["bytes"] < 1_000_000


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
def test_recovers_without_a_volume(tmp_path):
    command = with_fault("kill", 0, 25, "lightning_fit.py", *TWO_NODES)
    with LocalRun(
        tmp_path, [word.replace(OUT, "out") for word in command], workers=2, checkpoint=None, snapshot_steps=1
    ) as run:
        run.wait()
    assert list_restores(run) == ["memory 24"]
    assert run.digests == expect_plain_digests()


@pytest.mark.more
@pytest.mark.parametrize("workers", [1, 2])
def test_sigterm_saves_and_a_damaged_checkpoint_is_skipped(tmp_path, workers):
    """If there are two workers, one is evicted first."""
    size = {"workers": workers, "processesPerWorker": 2 // workers}
    layout = TWO_NODES if workers == 2 else ("--devices", "2")
    command = with_fault("none", 0, 0, "lightning_fit.py", *layout, "--resume")
    with LocalRun(tmp_path, command, env={"STEP_SECONDS": "0.2"}, snapshot_steps=1, **size) as run:
        run.wait_for_log("step 10 loss")
        if workers == 2:
            run.kill_worker(1, number=signal.SIGTERM)
        run.wait_for_log("step 20 loss")
        run.wait_for_step(21)
        run.terminate()
        run.wait()
    assert not run.digests
    assert [restore.split()[0] for restore in list_restores(run)] == ["memory"] * (workers - 1)
    *_, previous, newest = sorted(run.job_dir.glob("checkpoints/call-0001/step-*"))
    assert f"stopped at step {int(newest.name[5:])} after SIGTERM" in run.log

    for path in (newest / "model.ckpt", run.job_dir / "out/last.ckpt"):
        path.write_bytes(path.read_bytes()[:1000])
    with LocalRun(tmp_path, command, snapshot_steps=1, **size) as rerun:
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
