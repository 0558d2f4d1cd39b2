"""Runs a loop in which rank 1 pauses after step 8, and checks which pauses count as a hang."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from disttrain_contract.time_limits import TIME_SCALE_VARIABLE
from support.harness.local_run import ONE_POD, LocalRun, assert_restored

pytestmark = pytest.mark.torch

SCRIPT = """
import datetime, os, subprocess, sys, threading, time
import torch

def print_forever():
    while True:
        print("still here", flush=True)
        time.sleep(0.5)

def pause():
    {pause}

torch.distributed.init_process_group("gloo", timeout=datetime.timedelta(seconds={timeout}))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(12):
    if (step, os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == (8, "1", "0"):
        pause()
    if (step, os.environ["RANK"]) == (10, "1"):
        {later}
    optimizer.zero_grad()
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
"""


SLOW_COPY = "subprocess.run('for i in $(seq 12); do head -c 200000 /dev/zero >/dev/null; sleep 1; done', shell=True)"


def run_loop(
    folder: Path, pause: str, size: dict[str, int], *, later: str = "pass", timeout: int = 1800, **recovery: Any
) -> dict[str, Any]:
    (folder / "train.py").write_text(SCRIPT.format(pause=pause, later=later, timeout=timeout))
    recovery["resumeLoops"] = True
    with LocalRun(folder, ["python", "train.py"], recovery=recovery, snapshot_steps=5, **size) as run:
        job = run.wait()
    assert job["status"]["state"] == "Succeeded", run.log
    return job


def test_timeout_of_torch_names_absent_rank(tmp_path: Path) -> None:
    job = run_loop(tmp_path, "time.sleep(3600)", {"workers": 2}, timeout=12)
    last = job["status"]["recovery"]["last"]
    assert (last["class"], last["rank"], last["lostSteps"]) == ("Hang", 1, 3)
    assert "until rank 0 gave up waiting" in last["cause"]
    assert_restored(job, repeated_steps=3)


def test_hang_is_found_and_slow_copy_is_none(tmp_path: Path) -> None:
    """A printing thread does not hide the hang, which ends before the limit for a rank that prints by itself."""
    pause = "threading.Thread(target=print_forever, daemon=True).start(); time.sleep(45)"
    status = run_loop(tmp_path, pause, ONE_POD, later=SLOW_COPY, hangTimeoutSeconds=5)["status"]
    last = status["recovery"]["last"]
    assert (last["class"], last["rank"], last["lostSteps"], status["incarnation"]) == ("Hang", 1, 3, 2)


COLLECTIVES = """
import os, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(12):
    optimizer.zero_grad()
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
    if step == 8 and dist.get_rank() == 0:
        dist.all_reduce(torch.ones(3))
    elif step == 8:
        dist.broadcast(torch.ones(3), 0)
"""


def test_different_collectives_fail_the_job_with_both_lines(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(COLLECTIVES)
    with LocalRun(
        tmp_path, ["python", "train.py"], workers=2, env={TIME_SCALE_VARIABLE: "0.2"}, snapshot_steps=None
    ) as run:
        run.wait()
        message = run.condition("Failed")["message"]
    assert run.status["incarnation"] == 2
    assert "rank 0 is in gloo:all_reduce of 3 elements at train.py:12, but rank 1 is in gloo:broadcast" in message
    assert "gloo:broadcast at train.py:14;" in message
