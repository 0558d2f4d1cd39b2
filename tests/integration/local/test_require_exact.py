"""Tests `--require-exact`, from the option to the status of a job that ends right after its recovery."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.harness.local_run import LocalRun, find_condition

pytestmark = pytest.mark.torch

LOSES_STATE = """
import os, signal, torch
from disttrain_runtime import resumable
from disttrain_runtime.rank.connection import connect
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters())
for batch in resumable(torch.utils.data.DataLoader(torch.arange(4.0))):
    if batch == 3 and os.environ["DISTTRAIN_INCARNATION"] == "2":
        connect().runtime.checks.add_not_restored("the average")
    elif batch == 3 and os.environ["RANK"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(batch).sum().backward()
    optimizer.step()
"""


@pytest.mark.matrix
@pytest.mark.parametrize(("options", "reason"), [(["--require-exact"], "InexactRecovery"), ([], "WorkersFinished")])
def test_unrestored_state_is_named(tmp_path: Path, options: list[str], reason: str) -> None:
    (tmp_path / "train.py").write_text(LOSES_STATE)
    with LocalRun(tmp_path, cli=[*options, "--processes-per-worker", "2", "--", "python", "train.py"]) as run:
        job = run.wait()
    assert find_condition(job, "Succeeded")["reason"] == reason
    assert find_condition(job, "RecoveryExact")["status"] == "False"
    assert job["status"]["recovery"]["checks"]["notRestored"] == ["the average"]
    assert job["status"]["incarnation"] == 2
