"""Runs a loop in which rank 1 pauses after step 8, and checks which pauses count as a hang."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from support.harness.local_run import ONE_POD, LocalRun, assert_restored

pytestmark = [pytest.mark.torch, pytest.mark.more]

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
    optimizer.zero_grad()
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
"""


def run_loop(folder: Path, pause: str, size: dict[str, int], timeout: int = 1800, **recovery: Any) -> dict[str, Any]:
    (folder / "train.py").write_text(SCRIPT.format(pause=pause, timeout=timeout))
    recovery["resumeLoops"] = True
    with LocalRun(folder, ["python", "train.py"], recovery=recovery, snapshot_steps=5, **size) as run:
        job = run.wait()
    assert job["status"]["state"] == "Succeeded", run.log
    return job


def test_timeout_of_torch_names_absent_rank(tmp_path: Path) -> None:
    job = run_loop(tmp_path, "time.sleep(3600)", {"workers": 2}, timeout=20)
    last = job["status"]["recovery"]["last"]
    assert (last["class"], last["rank"], last["lostSteps"]) == ("Hang", 1, 3)
    assert "until rank 0 gave up waiting" in last["cause"]
    assert_restored(job, repeated_steps=3)


def test_printing_thread_does_not_hide_hang(tmp_path: Path) -> None:
    """The pause ends before the limit for a rank that prints by itself."""
    pause = "threading.Thread(target=print_forever, daemon=True).start(); time.sleep(90)"
    last = run_loop(tmp_path, pause, ONE_POD, hangTimeoutSeconds=10)["status"]["recovery"]["last"]
    assert (last["class"], last["rank"], last["lostSteps"]) == ("Hang", 1, 3)


@pytest.mark.parametrize(
    "pause",
    [
        "subprocess.run('for i in $(seq 25); do head -c 200000 /dev/zero >/dev/null; sleep 1; done', shell=True)",
        "sys.stdin = os.popen('sleep 25; echo continue'); breakpoint()",
    ],
    ids=["slow copy", "debugger"],
)
def test_pause_is_no_hang(tmp_path: Path, pause: str) -> None:
    assert run_loop(tmp_path, pause, ONE_POD, hangTimeoutSeconds=10)["status"]["incarnation"] == 1


COLLECTIVES = """
import os, torch, torch.distributed as dist

dist.init_process_group("gloo")
other = dist.new_group()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(12):
    optimizer.zero_grad()
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
    if step == 8 and dist.get_rank() == 0:
        dist.all_reduce(torch.ones(3))
    elif step == 8:
        {call}
"""


def test_different_collectives_fail_the_job_with_both_lines(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(COLLECTIVES.format(call="dist.broadcast(torch.ones(3), 0)"))
    with LocalRun(tmp_path, ["python", "train.py"], workers=2, snapshot_steps=None) as run:
        run.wait()
        message = run.condition("Failed")["message"]
    assert run.status["incarnation"] == 2
    assert "rank 0 is in gloo:all_reduce of 3 elements at train.py:13, but rank 1 is in gloo:broadcast" in message
    assert "gloo:broadcast at train.py:15;" in message


def test_deadlock_is_found_before_the_limit_for_a_pause(tmp_path: Path) -> None:
    call = 'dist.all_reduce(torch.ones(3), group=other if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" else None)'
    (tmp_path / "train.py").write_text(COLLECTIVES.format(call=call))
    with LocalRun(tmp_path, ["python", "train.py"], recovery={"resumeLoops": True}, snapshot_steps=5, **ONE_POD) as run:
        status = run.wait()["status"]
    assert (status["state"], status["recovery"]["last"]["class"]) == ("Succeeded", "Hang")
    cause = status["recovery"]["last"]["cause"]
    assert re.search(r"has waited for other ranks for 3\d s", cause), "the stall was still a warning"
