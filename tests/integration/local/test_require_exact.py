"""Tests a recovery that loses state which no search can find, with and without `--require-exact`."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.harness.local_run import LocalRun, find_condition

pytestmark = pytest.mark.torch

LOSES_STATE = """
import os, signal, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters())
file = os.open(__file__, os.O_RDONLY)  # The kernel keeps its position.
for batch in torch.utils.data.DataLoader(torch.arange(1.0, 11.0)):
    if (batch, os.environ["RANK"], os.environ["DISTTRAIN_INCARNATION"]) == (9, "1", "1"):
        os.kill(os.getpid(), signal.SIGKILL)
    weight = os.lseek(file, 1, os.SEEK_CUR) if os.environ["RANK"] == "1" and batch in (2, 7) else 1
    optimizer.zero_grad()
    (weight * model(batch).square().sum()).backward()
    optimizer.step()
"""


def test_first_different_step_is_named(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(LOSES_STATE)
    line = ["--require-exact", "--resume-loops", "--processes-per-worker", "2", "--", "python", "train.py"]
    with LocalRun(tmp_path, cli=line, snapshot_steps=5) as run:
        job = run.wait()
    assert find_condition(job, "Succeeded")["reason"] == "InexactRecovery"
    exact = find_condition(job, "RecoveryExact")
    assert (exact["status"], exact["reason"]) == ("False", "StepsDiffer")
    assert "repeated step 7 on rank 1" in exact["message"] and "5.0e-01" in exact["message"]
    assert "register_state" in exact["message"]
    assert job["status"]["incarnation"] == 2, "a difference alone discards no training"


CHANGES_AFTER_RECOVERY = """
import os, signal, sys, torch
torch.manual_seed(0)
change = sys.argv[1] if os.environ["DISTTRAIN_INCARNATION"] != "1" else None
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
for step in range(1, 13):
    if step == 10 and change is None:
        os.kill(os.getpid(), signal.SIGKILL)
    with torch.autocast("cpu", torch.bfloat16):
        loss = model(torch.randn(32, 8)).float().square().mean()
    optimizer.zero_grad()
    (loss + 1e-4 * (change == f"loss-{step}")).backward()
    if change == "frozen":
        optimizer.zero_grad(set_to_none=False)
    optimizer.step()
"""


def run_with_change(folder: Path, change: str) -> LocalRun:
    (folder / "train.py").write_text(CHANGES_AFTER_RECOVERY)
    line = ["--require-exact", "--resume-loops", "--workers", "1", "--", "python", "train.py", change]
    with LocalRun(folder, cli=line, snapshot_steps=5) as run:
        run.wait()
    assert "resuming at step 5 from a snapshot" in run.log
    return run


def test_model_that_stops_changing_fails(tmp_path: Path) -> None:
    run = run_with_change(tmp_path, "frozen")
    assert run.condition("Succeeded")["reason"] == "InexactRecovery"
    assert "repeated step 6 on rank 0 has no update of the weights" in run.condition("RecoveryExact")["message"]


def test_small_bfloat16_difference_is_unknown_without_an_alarm(tmp_path: Path) -> None:
    run = run_with_change(tmp_path, "loss-6")
    exact = run.condition("RecoveryExact")
    assert (run.status["state"], exact["status"], exact["reason"]) == ("Succeeded", "Unknown", "StepsClose")
    assert "repeated step 6 on rank 0 has the loss" in exact["message"]
    assert run.condition("Degraded").get("status") != "True"
    assert not [event for event in run.events if "repeated step" in event["message"]]
