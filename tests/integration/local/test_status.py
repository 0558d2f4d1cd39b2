"""Tests what the status says about unchanged scripts, with the real planner, agents and ranks."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from tests.support.harness.local_run import (
    ONE_POD,
    LocalRun,
    find_condition,
    find_warning,
    reference_digests,
    with_fault,
)

pytestmark = pytest.mark.torch

SLOW_TO_JOIN = """
import os, runpy, sys, time
if os.environ["DISTTRAIN_INCARNATION"] == "2":
    time.sleep(3600)
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def list_warnings(run: LocalRun) -> list[str]:
    return [event["reason"] for event in run.events if event["type"] == "Warning"]


@pytest.mark.more
def test_one_recovery_has_few_events_and_no_warning(tmp_path: Path) -> None:
    with LocalRun(
        tmp_path, with_fault("kill", 1, 25, "hf_trainer.py"), workers=2, env={"STEP_SECONDS": "0.1"}, snapshot_steps=1
    ) as run:
        job = run.wait()
    reasons = [event["reason"] for event in run.events]
    assert reasons == ["Accepted", "Running", "Signal", "FromMemory", "WorkersFinished"]
    assert len(job["status"]["conditions"]) == 6 and "warnings" not in job["status"]


@pytest.mark.more
def test_script_that_starts_over_is_not_called_recovered(tmp_path: Path) -> None:
    with LocalRun(
        tmp_path, with_fault("kill", 1, 35, "ddp_loop.py"), workers=2, env={"STEP_SECONDS": "0.01"}, snapshot_steps=1
    ) as run:
        job = run.wait()
    status = job["status"]
    assert status["instrumentation"] == {"integration": "Script", "recovery": "Restart"}
    assert status["progress"]["step"] == 40 and status["progress"]["stepsPerSecond"] > 0
    last = status["recovery"]["last"]
    assert (last["source"], last["recoverSeconds"] > 0) == ("none", True) and last["lostSteps"] in (34, 35)
    assert find_warning(job, "Restart")["reason"] == "StartedOver"
    assert list_warnings(run) == ["NotProtected", "Signal", "StartedOver"]
    assert "started over from step 0" in run.log and "recovered" not in run.log.lower()


@pytest.mark.more
def test_repeated_tuner_does_not_count_as_starting_over(tmp_path: Path) -> None:
    command = with_fault("kill", 1, 70, "lightning_tuner.py")
    with LocalRun(tmp_path, command, env={"STEP_SECONDS": "0.03"}, snapshot_steps=1, **ONE_POD) as run:
        last = run.wait()["status"]["recovery"]["last"]
    assert (last["method"], list_warnings(run)) == ("Memory", ["Signal"])
    assert last["lostSteps"] <= 1, "the other rank may have completed the interrupted step"


@pytest.mark.more
@pytest.mark.parametrize(("options", "warnings"), [(["--resume"], []), ([], ["StartedOver"])])
def test_only_the_interrupted_script_can_start_over(tmp_path: Path, options: list[str], warnings: list[str]) -> None:
    """The line runs again from the top, because it has no launcher."""
    first = with_fault("none", 0, 0, "ddp_loop.py", "--output-dir", str(tmp_path / "first"))
    line = f"{shlex.join(first)} && {shlex.join(with_fault('kill', 1, 35, 'ddp_loop.py', *options))}"
    with LocalRun(tmp_path, ["sh", "-c", line], env={"STEP_SECONDS": "0.03"}, snapshot_steps=1, **ONE_POD) as run:
        last = run.wait()["status"]["recovery"]["last"]
    assert (last["source"], list_warnings(run)[2:]) == ("script" if options else "none", warnings)


@pytest.mark.more
def test_success_with_nan_weights_is_reported(tmp_path: Path) -> None:
    with LocalRun(tmp_path, with_fault("nan", 1, 25, "ddp_loop.py"), workers=2, snapshot_steps=1) as run:
        job = run.wait()
    assert (job["status"]["state"], find_condition(job, "Succeeded")["reason"]) == ("Succeeded", "NonFiniteWeights")
    assert "the model is unusable" in run.log


@pytest.mark.more
def test_hung_trainer_rank_is_replaced_on_request(tmp_path: Path) -> None:
    command = with_fault("hang", 1, 25, "hf_trainer.py")
    with LocalRun(tmp_path, command, workers=2, recovery={"hangTimeoutSeconds": 5}, snapshot_steps=1) as run:
        last = run.wait()["status"]["recovery"]["last"]
    assert (last["class"], last["rank"], last["source"], last["restoredStep"]) == ("Hang", 1, "memory", 24)
    assert run.digests == reference_digests("hf_trainer.py", ranks=2)


@pytest.mark.more
def test_restart_that_times_out_is_repeated_from_memory(tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text(SLOW_TO_JOIN)
    command = ["python", str(tmp_path / "slow.py"), *with_fault("none", 0, 0, "hf_trainer.py")[1:]]
    recovery, env = {"timeoutSeconds": 2}, {"STEP_SECONDS": "0.2"}
    with LocalRun(tmp_path, command, workers=2, recovery=recovery, env=env, snapshot_steps=1) as run:
        run.wait_until(lambda: run.status.get("checkpoint"))
        run.kill_worker(1)
        status = run.wait()["status"]
    last = status["recovery"]["last"]
    assert (status["state"], status["incarnation"], status["recovery"]["count"]) == ("Succeeded", 3, 1)
    assert last["method"] == "Memory" and last["lostSteps"] <= 1 and "within 2 s" in last["fallback"]
    assert "RecoveryFailed" in list_warnings(run)
    assert run.digests == reference_digests("hf_trainer.py", ranks=2)
