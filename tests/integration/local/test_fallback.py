"""Tests the order of the methods of recovery, with the real planner, agents and ranks."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from support.harness.local_run import ONE_POD, LocalRun

pytestmark = pytest.mark.torch

SCRIPT = """
import json, os, signal, sys
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
faults = json.loads(sys.argv[1])
model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)

def inject(fault):
    if fault == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == "raise":
        raise ValueError("a bug")

ddp = torch.nn.parallel.DistributedDataParallel(model)
for step in range(20):
    dist.barrier()
    inject(faults.get(f"{os.environ['DISTTRAIN_INCARNATION']} {dist.get_rank()} {step}"))
    optimizer.zero_grad()
    ddp(torch.full((1, 1), 3.0 * step, dtype=torch.float64)).sum().backward()
    optimizer.step()
print(f"weight={model.weight.item()}", flush=True)
"""
LOSE_FIRST_RESULT = """
    print(f"second={step};", flush=True)
    if (os.environ["DISTTRAIN_INCARNATION"], dist.get_rank(), step) == ("1", 1, 7):
        os.system("rm -r $DISTTRAIN_JOB_DIR/checkpoints/call-0001/step-00000020")
        inject("kill")
"""
Faults = dict[tuple[int, int, int], str]
"""The fault for an incarnation, a rank and a number of completed steps."""


def start(folder: Path, faults: Faults, **spec: Any) -> LocalRun:
    (folder / "train.py").write_text(SCRIPT)
    encoded = json.dumps({" ".join(map(str, key)): fault for key, fault in faults.items()})
    spec = {"workers": 2, "checkpoint": {"everySteps": 5, "keep": 1, "async": False}, **spec}
    spec["recovery"] = {"resumeLoops": True, **spec.get("recovery", {})}
    return LocalRun(folder, ["python", str(folder / "train.py"), encoded], snapshot_steps=1, **spec)


def wait_for_result(run: LocalRun) -> dict[str, Any]:
    """Check that the job ends with the undisturbed weight, and return its status."""
    status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    expected = -sum(3.0 * step * (2 - 0.5 ** (19 - step)) for step in range(20))
    assert {float(weight) for weight in re.findall(r"weight=(\S+)", run.log)} == {expected}
    return status


def wait_for_recoveries(run: LocalRun) -> list[dict[str, Any]]:
    """Check the result, and return the recoveries, oldest first."""
    status = wait_for_result(run)
    return [*status["recovery"].get("history", ()), status["recovery"]["last"]]


def test_methods_are_tried_in_order(tmp_path: Path) -> None:
    restart_fails = {(1, 0, 7): "kill", (2, 1, 7): "raise"}
    restart_fails_twice = {(3, 1, 13): "kill", (4, 1, 13): "raise", (5, 1, 13): "raise"}
    with start(tmp_path, restart_fails | restart_fails_twice, **ONE_POD) as run:
        first, second = wait_for_recoveries(run)
    assert (first["class"], first["method"], first["lostSteps"]) == ("Signal", "Memory", 0)
    assert re.fullmatch("Memory: rank 1 .*a bug", first["fallback"])
    assert (second["class"], second["method"], second["restoredStep"]) == ("Signal", "Checkpoint", 10)
    assert re.fullmatch("Memory: .*a bug; Memory: .*a bug", second["fallback"])


def test_snapshot_is_stored_when_an_earlier_call_trains_again(tmp_path: Path) -> None:
    set_up, training = SCRIPT.split("model = ", 1)
    second = training.replace("    optimizer.zero_grad()", f"{LOSE_FIRST_RESULT}    optimizer.zero_grad()")
    (tmp_path / "train.py").write_text(f"{set_up}model = {training}model = {second}")
    spec = {"checkpoint": {"everySteps": 100}, "recovery": {"resumeLoops": True}, **ONE_POD}
    with LocalRun(tmp_path, ["python", "train.py", "{}"], snapshot_steps=1, **spec) as run:
        wait_for_result(run)
    assert "snapshot of step 7 are stored" in run.log
    assert run.log.count("second=6;") == 2
