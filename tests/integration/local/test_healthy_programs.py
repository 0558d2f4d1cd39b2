"""Tests that neither a restart of our own nor a restore ends a program that works under torchrun."""

import pytest

from support.harness.local_run import LocalRun

pytestmark = pytest.mark.torch

SET_UP = """
import json, pathlib, torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)

def train_step(rows):
    optimizer.zero_grad()
    (model(rows) - 1).square().mean().backward()
    optimizer.step()
"""
SKIP_LIST = """
notes = pathlib.Path("skipped.json")
skipped = json.loads(notes.read_text()) if notes.exists() else []
for step in range(12):
    if step == 8 and step not in skipped:
        skipped.append(step)
        notes.write_text(json.dumps(skipped))
        raise ValueError("bad batch")
    train_step(torch.ones(2, 4))
"""
DIVERGES = """
for step in range(60):
    optimizer.param_groups[0]["lr"] = 0.01 if step < 20 else 100
    train_step(torch.ones(2, 4))
"""


def run_loop(folder, source, state="Succeeded", **spec):
    (folder / "train.py").write_text(SET_UP + source)
    options = {"recovery": {"resumeLoops": True}, "snapshot_steps": 5, "workers": 1, **spec}
    with LocalRun(folder, ["python", "train.py"], **options) as run:
        assert run.wait()["status"]["state"] == state, run.log
    return run


def test_script_that_fails_after_restores_starts_without_one(tmp_path):
    run = run_loop(tmp_path, SKIP_LIST, checkpoint={"everySteps": 5, "async": False})
    assert "bad batch" in run.status["recovery"]["torchrunFallback"]["cause"] and run.status["progress"]["step"] == 12
    assert list(run.job_dir.glob("checkpoints/*/step-00000005")), "the job's own state is kept"
    assert not any(each["type"] == "RecoveryExact" and each["status"] == "True" for each in run.status["conditions"])


def test_diverging_loop_is_not_restarted(tmp_path):
    run = run_loop(tmp_path, DIVERGES, "Failed")
    assert run.condition("Failed")["reason"] == "NonFiniteWeights"
    assert (run.status["incarnation"], run.status["recovery"]["restartSafety"]) == (1, {"safe": True})
    assert "its loss had been rising" in run.log
