"""The log has the traceback of the rank that has failed, and one line of its peer."""

from __future__ import annotations

import re

import pytest

pytest.importorskip("torch")

from disttrain_runtime.rank.runtime import LOST_PEER_MESSAGE
from support.harness.local_run import ONE_POD, LocalRun, with_fault

pytestmark = pytest.mark.torch


def test_peer_prints_no_traceback(tmp_path):
    command = with_fault("raise", 1, 3, "own_loops.py", "epochs")
    recovery = {"resumeLoops": True, "rules": [{"onReason": "CodeError", "action": "Fail"}]}
    with LocalRun(tmp_path, command, recovery=recovery, snapshot_steps=1, **ONE_POD) as run:
        run.wait()

    assert re.search(r"rank 1.*ValueError: injected fault", run.condition("Failed")["message"])
    assert set(re.findall(r"\[rank (\d)\].*Traceback", run.log)) == {"1"}
    assert run.log.count(LOST_PEER_MESSAGE) <= 1  # The agent may stop the peer before it notices.


EARLY_EXIT = """
import os, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(10):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    if step == 5 and dist.get_rank() == 1:
        dist.destroy_process_group()
        break
"""


def test_own_exit_is_no_network_failure(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(EARLY_EXIT)
    recovery = {"rules": [{"onReason": reason, "action": "Fail"} for reason in ("CodeError", "Network")]}
    with LocalRun(tmp_path, ["python", str(script)], recovery=recovery, snapshot_steps=1, **ONE_POD) as run:
        last = run.wait()["status"]["recovery"]["last"]
    assert "the program of rank 1 ended by itself" in last["cause"] and last["class"] == "CodeError"


CAUGHT_ERROR = """
import sys, time, traceback, torch, torch.distributed as dist
class SlowStream:
    def flush(self):
        time.sleep(60)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
try:
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    raise dist.DistNetworkError("Connection reset by peer")
except RuntimeError:
    traceback.print_exc()
    if dist.get_rank() == 1:  # It runs its exit handlers first, but exits last.
        sys.stdout = SlowStream()
    else:
        time.sleep(2)
    sys.exit(1)
"""


def test_caught_network_error_stays_network_failure(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(CAUGHT_ERROR)
    recovery = {"rules": [{"onReason": reason, "action": "Fail"} for reason in ("CodeError", "Network")]}
    with LocalRun(tmp_path, ["python", str(script)], recovery=recovery, snapshot_steps=1, **ONE_POD) as run:
        assert run.wait()["status"]["recovery"]["last"]["class"] == "Network"
