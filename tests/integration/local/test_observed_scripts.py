"""Tests what unchanged scripts without a framework integration get: steps, resume, hangs and atomic saves."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from disttrain_contract.features import DISABLE_VARIABLE, Feature, Switch
from disttrain_contract.time_limits import TIME_SCALE_VARIABLE
from support.harness.local_run import (
    ONE_POD,
    LocalRun,
    Raw,
    find_condition,
    reference_digests,
    with_fault,
)

pytestmark = pytest.mark.torch

PAUSES = """
import os, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(8))))
optimizer = torch.optim.SGD(model.parameters())
for step in range(1, 10):
    model(torch.ones(1, 64)).sum().backward()
    optimizer.step()
    end = time.monotonic() + 2
    while step == 3 and dist.get_rank() == 0 and time.monotonic() < end:
        model.module(torch.ones(64, 64))
    while step == 6 and dist.get_rank() == 1 and not os.path.exists("continue"):
        time.sleep(0.1)
while not os.path.exists("finish"):
    optimizer.step()
    time.sleep(0.01)
"""
FRAMEWORKS = """
import os, sys
loaded = {"transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "lightning"} <= sys.modules.keys()
os.environ["HF_HOME"] = "/tmp/cache-of-script"
import huggingface_hub.constants, lightning, transformers
from lightning.pytorch.utilities import rank_zero_only
transformers.Trainer, transformers.GPT2LMHeadModel
print("found", loaded, os.environ["RANK"], rank_zero_only.rank, huggingface_hub.constants.HF_HOME)
"""


def describe_recovery(job: Raw) -> tuple[object, ...]:
    last = job["status"]["recovery"]["last"]
    return job["status"]["state"], last.get("step"), last.get("restoredStep"), last.get("lostSteps")


def test_script_resumes_by_itself_with_all_features_off(tmp_path: Path) -> None:
    features = [feature for feature in Feature if feature.switch is not Switch.NONE]
    env = {DISABLE_VARIABLE: ",".join(features)}
    command = with_fault("kill", 1, 25, "ddp_loop.py", "--resume")
    with LocalRun(tmp_path, command, snapshot_steps=1, env=env, recovery={"resumeLoops": True}, **ONE_POD) as run:
        status = run.wait()["status"]
    assert (status["state"], status["recovery"]["count"]) == ("Succeeded", 1)
    assert run.digests == reference_digests("ddp_loop.py")
    assert status["instrumentation"]["integration"] == "Script"
    assert all(feature.value in status["instrumentation"]["message"] for feature in features)


def test_hang_restarts_with_timeout(tmp_path: Path) -> None:
    command = with_fault("hang", 1, 25, "ddp_loop.py", "--resume")
    with LocalRun(tmp_path, command, workers=2, recovery={"hangTimeoutSeconds": 4}, snapshot_steps=1) as run:
        job = run.wait()
    last = job["status"]["recovery"]["last"]
    assert describe_recovery(job) == ("Succeeded", 25, 20, 5)
    assert (last["class"], last["rank"]) == ("Hang", 1) and "in after_step" in last["traceback"]
    assert "the other ranks wait for rank 1 in gloo:" in last["cause"]
    assert run.digests == reference_digests("ddp_loop.py")


def test_hang_behind_shell_is_reported_and_clears(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PAUSES)
    command = ["bash", "-c", "python -c 'print(1)' && python train.py; true"]
    with LocalRun(
        tmp_path, command, workers=2, launch="PerRank", env={TIME_SCALE_VARIABLE: "0.3"}, snapshot_steps=1
    ) as run:
        run.wait_until(lambda: run.warning("Stuck"))
        message = run.warning("Stuck")["message"]
        (tmp_path / "continue").touch()
        run.wait_until(lambda: not run.warning("Stuck"))
        (tmp_path / "finish").touch()
        job = run.wait()
    assert message.startswith("rank 1 ") and "after step 6" in message and 'train.py", line 1' in message
    assert job["status"]["state"] == "Succeeded" and not job["status"].get("recovery", {}).get("count")


@pytest.mark.cold_start
def test_frameworks_are_preloaded_with_rank_and_variables(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(FRAMEWORKS)
    spec = {"workers": 1, "processesPerWorker": 2, "instrumentation": "Observe"}
    with LocalRun(tmp_path, ["python3", "train.py"], snapshot_steps=1, **spec) as run:
        run.wait()
    assert sorted(re.findall(r"found (.*)", run.log)) == [f"True {rank} {rank} /tmp/cache-of-script" for rank in (0, 1)]


@pytest.mark.parametrize(
    ("ending", "failure"),
    [("os.kill(os.getpid(), 9)", "was killed"), ("1 / 0", "ZeroDivisionError"), ("os._exit(0)", "")],
)
def test_shell_does_not_hide_crash(tmp_path: Path, ending: str, failure: str) -> None:
    (tmp_path / "train.py").write_text(f"import os, torch; torch.optim.SGD([torch.ones(1)]).step(); {ending}")
    command, recovery = ["bash", "-c", "python train.py | tee log; echo done"], {"budget": {"failures": 0}}
    with LocalRun(tmp_path, command, workers=1, launch="PerRank", recovery=recovery, snapshot_steps=1) as run:
        job = run.wait()
    assert job["status"]["state"] == ("Failed" if failure else "Succeeded")
    assert failure in find_condition(job, "Failed").get("message", "")
