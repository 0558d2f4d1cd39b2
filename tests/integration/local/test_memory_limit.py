"""Jobs whose snapshots do not fit into their memory limit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from support.harness.limits import temporary_cgroup
from support.harness.local_run import OUT, SCRIPTS, LocalRun, reference_digests

pytestmark = [pytest.mark.torch, pytest.mark.more, pytest.mark.cold_start]

SCRIPT = """
import hashlib, multiprocessing, os, signal, time
from concurrent.futures import ProcessPoolExecutor
import torch
import torch.distributed as dist

incarnation, scenario = int(os.environ.get("DISTTRAIN_INCARNATION", 0)), os.environ.get("SCENARIO")

def fill_memory(fraction, ignored=0):
    from disttrain_runtime.system.memory import find_memory_cgroup
    cgroup = find_memory_cgroup()
    return b"x" * int(fraction * cgroup.limit_bytes() - cgroup.unreclaimable_bytes() + ignored)

def prepare_data():
    held = sum(os.stat(path).st_blocks * 512 for path in os.environ["DISTTRAIN_SHARD_FILES"].split(":"))
    data = fill_memory(0.97, ignored=held)
    time.sleep(0.5)

dist.init_process_group("gloo")
rank = dist.get_rank()
if rank == 0 and (scenario == "set-up" or (scenario == "later-set-up" and incarnation > 1)):
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        pool.submit(prepare_data).result()
dist.barrier()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*[torch.nn.Linear(1024, 1024) for _ in range(8)]))
optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
for step in range(12):
    if (incarnation, rank, step) == (1, 1, 7):
        os.kill(os.getppid() if scenario == "set-up" else os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.randn(1024) + rank).square().mean().backward()
    optimizer.step()
digest = hashlib.sha256(model.module[0].weight.detach().numpy()).hexdigest()[:12]
print(f"final rank={rank} world=2 step=12 digest={digest}\\n", end="", flush=True)
dist.destroy_process_group()
"""


def assert_snapshots_are_off(status: dict[str, Any]) -> None:
    assert (status["state"], status["instrumentation"]["recovery"]) == ("Succeeded", "Checkpoint")
    assert "killed for lack of memory, and they take" in status["instrumentation"]["message"]


def test_snapshots_stay_off_after_oom_kill(tmp_path: Path) -> None:
    script = (SCRIPTS / "own_loops.py").read_text()
    fills_memory = script.replace("os.kill(os.getpid(), signal.SIGKILL)", "[b'x' * 2**28 for _ in range(16)]")
    (tmp_path / "train.py").write_text(fills_memory)
    command = ["python", "train.py", "--output-dir", OUT, "sharded"]
    spec = {"workers": 1, "processesPerWorker": 2, "checkpoint": {"everySteps": 4, "async": False}}
    with temporary_cgroup() as cgroup:
        cgroup.limit_memory(2 * 2**30)
        with LocalRun(
            tmp_path, command, env={"FAULTS": "1:forward:7"}, recovery={"resumeLoops": True}, snapshot_steps=1, **spec
        ) as run:
            cgroup.enter(run.process.pid)
            status = run.wait()["status"]
    assert_snapshots_are_off(status)
    assert status["recovery"]["last"]["restoredStep"] == 6


@pytest.mark.parametrize(("scenario", "kills"), [("set-up", 0), ("later-set-up", 1)])
def test_snapshot_is_stored_if_set_up_does_not_fit(tmp_path: Path, scenario: str, kills: int) -> None:
    """A child process of rank 0 needs almost all memory, in every start or only in a restart."""
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    spec = {"checkpoint": {"everySteps": 100}, "recovery": {"resumeLoops": True}}
    with temporary_cgroup() as cgroup:
        cgroup.limit_memory(2 * 2**30)
        with LocalRun(
            tmp_path, ["python", "train.py"], env={"SCENARIO": scenario}, workers=2, snapshot_steps=5, **spec
        ) as run:
            cgroup.enter(run.process.pid)
            status = run.wait()["status"]
        assert cgroup.count_oom_kills() == kills
    last = status["recovery"]["last"]
    assert (status["state"], last["restoredStep"], last["source"]) == ("Succeeded", 5, "volume")
    assert "Raise the memory limit" in status["instrumentation"]["message"]
    assert run.digests == reference_digests(script)
    assert not list(run.job_dir.glob("checkpoints/*/snapshot-*"))
