"""Training goes on while a checkpoint is written, and a drain keeps the last state on a slow volume or link."""

from __future__ import annotations

import re
import signal

import pytest

from support.harness.local_run import (
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    reference_digests,
)

pytestmark = pytest.mark.torch
GRACE_SECONDS = 10
TEMPLATE = {"spec": {"terminationGracePeriodSeconds": GRACE_SECONDS}}


def start(folder, switches, script=None, *arguments, snapshot_steps=None, recovery=None, workers=2, **spec):
    """Start a job with `support.slow_volume`."""
    for name in switches.split():
        (folder / name).touch()
    command = []
    if script:
        text = (SCRIPTS / script).read_text().replace("\nimport torch\n", "\nimport torch, support.slow_volume\n")
        (folder / script).write_text(text)
        command = ["python", folder / script, "--output-dir", OUT, *arguments]
    spec.setdefault("template", TEMPLATE)
    env = {"CONTROL": str(folder)}
    return LocalRun(
        folder,
        command,
        env=env,
        workers=workers,
        recovery=recovery or {},
        snapshot_steps=snapshot_steps,
        **spec,
    )


def drain(run, step, attempt=1):
    """Evict worker 1 in a paused step, and check that the next attempt starts where this one has ended."""
    folder = run.job_dir.parent
    run.wait_for_log(f"step {step} of attempt {attempt}")
    survivor = run.find_agent(0)
    run.kill_worker(1, number=signal.SIGTERM)
    run.wait_until(lambda: run.status["incarnation"] > attempt and "resuming at step" in run.log)
    for switch in folder.glob("slow-*"):
        switch.unlink()
    first = int(run.wait_for_log(rf"step (\d+) of attempt {attempt + 1}")[1])
    assert first - 1 == max(map(int, re.findall(rf"step (\d+) of attempt {attempt}", run.log)))
    assert run.find_agent(0) == survivor
    run.wait_until(lambda: run.status["recovery"].get("last", {}).get("restoredStep") == first - 1)
    last = run.status["recovery"]["last"]
    assert (last["method"], last["class"], last["pod"], last["lostSteps"]) == ("Memory", "PodLost", "job-1", 0)
    assert run.status["attempts"] == 0


def test_loop_trains_during_write(tmp_path):
    """The checkpoint of step 8 is read only after step 12. That of step 16 meets a lost job, and later a drain."""
    kind = "fsdp"
    spec = {"checkpoint": {"everySteps": 8}, "recovery": {"resumeLoops": True}, "snapshot_steps": 2}
    with start(tmp_path, "slow-8 pause-13 slow-16 pause-19", "large_loop.py", kind, **spec) as run:
        run.wait_for_log("step 13 of attempt 1")
        run.wait_until(lambda: "Use a faster volume" in run.status.get("instrumentation", {}).get("message", ""))
        (tmp_path / "slow-8").unlink()
        (tmp_path / "pause-13").unlink()
        run.wait_for_log("step 19 of attempt 1")
        run.kill_worker(0, 1)
        attempt = int(run.wait_for_log("step 19 of attempt ([2-9])")[1])
        assert "restored from step 8" in run.log
        run.wait_until(lambda: run.condition("RecoveryExact").get("status") == "True")
        drain(run, 19, attempt)
        assert run.wait()["status"]["state"] == "Succeeded"
    assert run.digests == reference_digests("large_loop.py", kind)
    assert "was not saved" not in run.log and not list(run.job_dir.glob("checkpoints/*/.writing-*"))


def test_drain_does_not_wait_for_framework(tmp_path):
    program = "hf_trainer.py"
    with start(tmp_path, "slow-all pause-3", program, checkpoint={"everySteps": 1000}) as run:
        drain(run, 3)
        assert_restored(run.wait(), repeated_steps=0)
    assert run.digests == reference_digests(program)


def test_mapped_files_leave_snapshots_on(tmp_path):
    spec = {
        "checkpoint": {"everySteps": 1000},
        "recovery": {"resumeLoops": True},
        "snapshot_steps": 6,
        "processesPerWorker": 2,
    }
    with start(tmp_path, "pause-9", "expert_loop.py", "--map-files", workers=1, **spec) as run:
        run.wait_for_log("step 9 of attempt 1")
        run.kill_rank(1)
        assert run.wait_for_log(r"step (\d+) of attempt 2")[1] == "7"
    assert "snapshots are off" not in run.log
