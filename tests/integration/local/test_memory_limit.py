"""Jobs whose snapshots do not fit into their memory limit."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.harness.limits import temporary_cgroup
from support.harness.local_run import LocalRun, reference_digests

pytestmark = [pytest.mark.torch, pytest.mark.cold_start]

SCRIPT = """
import hashlib, multiprocessing, os, signal, time
from concurrent.futures import ProcessPoolExecutor
import torch
import torch.distributed as dist

incarnation = int(os.environ.get("DISTTRAIN_INCARNATION", 0))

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
if rank == 0 and incarnation > 1:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        pool.submit(prepare_data).result()
dist.barrier()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*[torch.nn.Linear(1024, 1024) for _ in range(8)]))
optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
for step in range(12):
    if (incarnation, rank, step) == (1, 1, 7):
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.randn(1024) + rank).square().mean().backward()
    optimizer.step()
digest = hashlib.sha256(model.module[0].weight.detach().numpy()).hexdigest()[:12]
print(f"final rank={rank} world=2 step=12 digest={digest}\\n", end="", flush=True)
dist.destroy_process_group()
"""


def test_snapshot_is_stored_if_set_up_does_not_fit(tmp_path: Path) -> None:
    """In a restart, a child process of rank 0 needs almost all memory."""
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    spec = {"checkpoint": {"everySteps": 100}, "recovery": {"resumeLoops": True}}
    with temporary_cgroup() as cgroup:
        cgroup.limit_memory(2 * 2**30)
        with LocalRun(tmp_path, ["python", "train.py"], workers=2, snapshot_steps=5, **spec) as run:
            cgroup.enter(run.process.pid)
            status = run.wait()["status"]
        assert cgroup.count_oom_kills() == 1
    last = status["recovery"]["last"]
    assert (status["state"], last["restoredStep"], last["source"]) == ("Succeeded", 5, "volume")
    assert "Raise the memory limit" in status["instrumentation"]["message"]
    assert run.digests == reference_digests(script)
    assert not list(run.job_dir.glob("checkpoints/*/snapshot-*"))
