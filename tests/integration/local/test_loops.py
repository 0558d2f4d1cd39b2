"""A program's own loop continues where it has stopped, and ends with the weights that it has under torchrun."""

from __future__ import annotations

import re

import pytest

from support.harness.local_run import (
    ONE_POD,
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    find_condition,
    reference_digests,
)

pytestmark = pytest.mark.torch


def list_restores(run):
    found = re.findall(r"resuming at step (\d+)|restored from step (\d+)", run.log)
    return [f"memory {memory}" if memory else f"checkpoint {saved}" for memory, saved in found]


def recover(folder, kind, faults, *, ranks=2, snapshot_steps, repeated_steps):
    """Check that the job ends with the undisturbed weights, and return its restores."""
    command = ["python", SCRIPTS / "own_loops.py", "--output-dir", OUT, kind]
    env = {"FAULTS": faults, "STEP_SECONDS": "0.1"}
    spec = {"processesPerWorker": ranks, "checkpoint": {"everySteps": 5}, "recovery": {"resumeLoops": True}}
    with LocalRun(folder, command, env=env, workers=1, snapshot_steps=snapshot_steps, **spec) as run:
        job = run.wait()

    assert job["status"]["state"] == "Succeeded"
    assert job["status"]["instrumentation"]["integration"] == "Loop"
    assert run.digests == reference_digests("own_loops.py", kind, ranks=ranks)
    assert find_condition(job, "Recoverable")["status"] == "True"
    assert_restored(job, repeated_steps=repeated_steps)
    return list_restores(run)


def test_steps_since_the_snapshot_are_repeated(tmp_path):
    """An epoch has four steps, so the job resumes in the middle of one, at its end and before its last step."""
    faults = "2:evaluation:8 0:forward:15 pod:forward:19"
    restores = recover(tmp_path, "epochs", faults, ranks=3, snapshot_steps=6, repeated_steps=2 + 2 + 3)
    assert restores == ["memory 6", "memory 12", "checkpoint 15"]


WITH_METRICS = """
import os, signal, sys, time
import torch, torch.distributed as dist
from disttrain_runtime import log_metrics

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
torch.manual_seed(rank)
optimizer = torch.optim.Adam(model.parameters(), 0.1)
total = step = 0
for epoch in range(4):
    for index, batch in enumerate(torch.utils.data.DataLoader(torch.arange(24.0).view(6, 4), shuffle=True)):
        loss = model(batch).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        total += index * loss.item()
        log_metrics(loss=loss, total=total)
        time.sleep(float(os.environ.get("STEP_SECONDS", "0")))
if rank == 1 and os.environ.get("DISTTRAIN_INCARNATION") == os.environ.get("DIES_AFTER_LOOP", "never"):
    os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()
digest = hash((total, *model.module.weight[0].tolist())) % 2**32
print(f"final rank={rank} world=2 step={step} digest={digest}\\n", end="")
"""


def write_script(folder, text):
    (folder / "train.py").write_text(text)
    return folder / "train.py"


def test_loop_saves_on_sigterm_and_is_not_repeated(tmp_path):
    """`-B` rules out the fork server, so the interpreter itself would run the script."""
    script = write_script(tmp_path, WITH_METRICS)
    spec = {"recovery": {"resumeLoops": True}, **ONE_POD}
    with LocalRun(tmp_path, ["python", "-B", script], env={"STEP_SECONDS": "0.3"}, snapshot_steps=1, **spec) as run:
        run.wait_for_step(2)
        run.terminate()
        stopped = run.wait()["status"]
    assert 2 <= (saved := stopped["checkpoint"]["lastCommitted"]["step"]) == stopped["progress"]["step"] < 24
    with LocalRun(tmp_path, ["python", "-B", script], env={"DIES_AFTER_LOOP": "1"}, snapshot_steps=1, **spec) as run:
        job = run.wait()
    assert list_restores(run) == [f"checkpoint {saved}", "checkpoint 24"]
    assert run.digests == reference_digests(script)
    assert_restored(job, repeated_steps=2)  # The stop has made them after its save.
    assert [step for step, _ in run.curves.logged["total"]][-1] == 24


OWN_OPTIMIZER = """
import os, signal, torch
weight = torch.nn.Parameter(torch.ones(1))

def update(step):
    if (step, os.environ["DISTTRAIN_INCARNATION"]) == (19, "1"):
        os.kill(os.getpid(), signal.SIGKILL)
    weight.data -= 0.1 * torch.autograd.grad(weight.square().sum(), weight)[0]

list(map(update, range(30)))
"""


def test_loop_that_is_not_found_is_named_early(tmp_path):
    command, recovery = ["python", write_script(tmp_path, OWN_OPTIMIZER)], {"resumeLoops": True, "requireExact": True}
    with LocalRun(tmp_path, command, workers=1, recovery=recovery, snapshot_steps=1) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded" and "progress" not in status and not run.condition("Degraded")
    assert run.condition("Recoverable")["status"] == "False"
    assert "disttrain_runtime.protect()" in run.condition("Recoverable")["message"]
    assert run.condition("RecoveryExact")["reason"] == "MayHaveStartedOver"
    assert "training may have started from the beginning" in run.log


UNSEEDED = """
import os, signal, sys, torch

snapshot = os.path.join(os.environ["DISTTRAIN_JOB_DIR"], "snapshot.pt")
torch.manual_seed(int.from_bytes(os.urandom(4), "big"))
data, _ = torch.utils.data.random_split(torch.arange(400.0).view(100, 4), [16, 84])
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
first = 0
if os.path.exists(snapshot):
    first, weights, moments = torch.load(snapshot)
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
for epoch in range(first, 4):
    for batch in torch.utils.data.DataLoader(data, 4):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        if optimizer.state[model.bias].get("step") == 7 and os.environ["DISTTRAIN_INCARNATION"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.step()
    torch.save((epoch + 1, model.state_dict(), optimizer.state_dict()), snapshot)
print(f"updates={int(optimizer.state[model.bias]['step'])}")
"""


def run_unseeded(folder):
    spec = {"recovery": {"resumeLoops": True}}
    command = ["python", write_script(folder, UNSEEDED)]
    with LocalRun(
        folder, command, workers=1, checkpoint={"everySteps": 3, "async": False}, snapshot_steps=1, **spec
    ) as run:
        run.wait()
    return run


def test_script_resumes_by_itself_if_its_data_has_no_seed(tmp_path):
    run = run_unseeded(tmp_path)
    last = run.status["recovery"]["last"]
    assert (run.status["state"], last["class"]) == ("Succeeded", "Signal")
    assert (last["source"], last["restoredStep"]) == ("script", 4)
    assert "without a seed" in last["fallback"] and "updates=16" in run.log
    assert run.condition("RecoveryExact")["status"] == "False"
