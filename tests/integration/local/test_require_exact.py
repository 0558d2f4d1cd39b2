"""Tests a recovery that loses state which no search can find, with and without `--require-exact`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.harness.local_run import LocalRun, find_condition

pytestmark = pytest.mark.torch

LOSES_STATE = """
import os, signal, torch
from disttrain_runtime import resumable
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters())
file = os.open(__file__, os.O_RDONLY)  # The kernel keeps its position.
for batch in resumable(torch.utils.data.DataLoader(torch.arange(1.0, 11.0))):
    if (batch, os.environ["RANK"], os.environ["DISTTRAIN_INCARNATION"]) == (9, "1", "1"):
        os.kill(os.getpid(), signal.SIGKILL)
    weight = os.lseek(file, 1, os.SEEK_CUR) if os.environ["RANK"] == "1" and batch in (2, 7) else 1
    optimizer.zero_grad()
    (weight * model(batch).square().sum()).backward()
    optimizer.step()
"""


@pytest.mark.parametrize(("options", "reason"), [(["--require-exact"], "InexactRecovery"), ([], "WorkersFinished")])
def test_first_different_step_is_named(tmp_path: Path, options: list[str], reason: str) -> None:
    (tmp_path / "train.py").write_text(LOSES_STATE)
    line = [*options, "--processes-per-worker", "2", "--snapshot-every-steps", "5", "--", "python", "train.py"]
    with LocalRun(tmp_path, cli=line, snapshot_steps=None) as run:
        job = run.wait()
    assert find_condition(job, "Succeeded")["reason"] == reason
    exact = find_condition(job, "RecoveryExact")
    assert (exact["status"], exact["reason"]) == ("False", "StepsDiffer")
    assert "repeated step 7 on rank 1" in exact["message"] and "5.0e-01" in exact["message"]
    assert "register_state" in exact["message"]
    assert job["status"]["incarnation"] == 2, "a difference alone discards no training"
