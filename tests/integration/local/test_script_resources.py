"""Tests whole jobs whose script needs most of its memory limit, named shared memory, or a server."""

from __future__ import annotations

import socket
import uuid
from pathlib import Path

import pytest

from tests.support.harness.limits import temporary_cgroup
from tests.support.harness.local_run import ONE_POD, LocalRun, reference_digests

pytestmark = [pytest.mark.torch, pytest.mark.more]

SCRIPT = """
import hashlib, os, socket, time
from multiprocessing.shared_memory import SharedMemory
import torch, torch.distributed as dist

def get_reward(port):
    try:
        socket.create_connection(("127.0.0.1", port)).close()
    except OSError as error:
        raise RuntimeError("the judge gave no score") from error

{setup}
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step in range(60):
    {each_step}
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
digest = hashlib.sha256(model.module.weight.detach().numpy()).hexdigest()
print(f"final rank={{dist.get_rank()}} world=2 step=60 digest={{digest}}\\n", end="")
dist.destroy_process_group()
"""


def start(folder: Path, setup: str = "", each_step: str = "time.sleep(0.25)", **spec: object) -> LocalRun:
    (folder / "train.py").write_text(SCRIPT.format(setup=setup, each_step=each_step))
    return LocalRun(folder, ["python", "train.py"], recovery={"resumeLoops": True}, snapshot_steps=1, **spec)


def compute_reference(folder: Path) -> dict[int, str]:
    (folder / "reference.py").write_text(SCRIPT.format(setup="", each_step=""))
    return reference_digests(folder / "reference.py")


def test_setup_peak_causes_no_oom_kill(tmp_path: Path) -> None:
    setup = "torch.ones(250_000_000)\ndata = torch.ones(100_000_000)"  # 950 MiB, and then 380 MiB in each rank.
    with temporary_cgroup() as group, start(tmp_path, setup, workers=2) as run:
        group.limit_memory(3200 * 2**20)
        group.enter(run.process.pid)  # The CLI is still importing, so both workers inherit the cgroup.
        assert run.wait()["status"]["state"] == "Succeeded"
        assert group.count_oom_kills() == 0


def test_restart_can_create_same_shared_memory(tmp_path: Path) -> None:
    name = f"test-{uuid.uuid4().hex}"
    setup = f"cache = SharedMemory('{name}' + os.environ['RANK'], create=True, size=2**20)"
    with start(tmp_path, setup, workers=2) as run:
        run.wait_for_step(15)
        run.kill_worker(1)
        status = run.wait()["status"]
    assert status["state"] == "Succeeded" and status["recovery"]["last"]["source"] == "memory"
    assert "FileExistsError" not in run.log and "start 3:" not in run.log
    assert run.digests == compute_reference(tmp_path) and not list(Path("/dev/shm").glob(f"{name}*"))


def test_job_waits_for_wrapped_outage(tmp_path: Path) -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        with start(tmp_path, each_step=f"if step == 30: get_reward({server.getsockname()[1]})", **ONE_POD) as run:
            run.wait_for_log("restart 3 begins in")  # A bug would have failed the job instead.
            server.listen()
            status = run.wait()["status"]
    assert status["state"] == "Succeeded" and status["recovery"]["last"]["class"] == "Outage"
    assert (status["recovery"]["last"]["source"], status["recovery"]["last"]["restoredStep"]) == ("memory", 30)
    assert run.digests == compute_reference(tmp_path)
