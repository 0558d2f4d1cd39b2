"""A script's spare in a real job: it repeats no side effect while it waits, and then replaces its rank."""

from __future__ import annotations

from pathlib import Path

import psutil
import pytest

from tests.support.harness.local_run import LocalRun

pytestmark = [pytest.mark.torch, pytest.mark.more, pytest.mark.timeout(300)]

SCRIPT = """
import itertools, os, time
import torch

rank = os.environ["RANK"]
print(f"top of rank {rank} pid {os.getpid()} restarts {os.environ['TORCHELASTIC_RESTART_COUNT']}")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with open(f"starts-{rank}", "a") as file:
    file.write(f"{os.getpid()}\\n")

torch.distributed.init_process_group("gloo")
print(f"train: rank {rank} pid {os.getpid()}")
ddp = torch.nn.parallel.DistributedDataParallel(model)
for step in itertools.count():
    optimizer.zero_grad()
    ddp(torch.randn(2, 4)).square().mean().backward()
    time.sleep(0.05)
    optimizer.step()
"""


def test_spare_waits_before_side_effect_and_replaces_its_rank(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    spec = {"workers": 1, "processesPerWorker": 2, "recovery": {"resumeLoops": True}}
    with LocalRun(tmp_path, ["python", "train.py"], snapshot_steps=1, **spec) as run:

        def find_spares() -> set[int]:
            try:
                processes = [process for process in run.list_processes() if "spare" in process.name()]
                is_ready = len(processes) == 2 and all(process.status() == "sleeping" for process in processes)
            except psutil.NoSuchProcess:
                return set()
            return {process.pid for process in processes} if is_ready else set()

        spares = run.wait_until(find_spares)
        run.wait_for_step(run.status.get("progress", {}).get("step", 0) + 20)
        assert run.log.count("top of rank") == 2 and len((tmp_path / "starts-1").read_text().split()) == 1

        run.kill_rank(1)
        pid = int(run.wait_for_log(r"\[rank 1\] top of rank 1 pid (\d+) restarts 1")[1])
        run.wait_for_log(f"train: rank 1 pid {pid}")
        assert pid in spares and (tmp_path / "starts-1").read_text().split()[1:] == [str(pid)]
        assert any("waited before open starts-1" in log.read_text() for log in run.job_dir.glob("logs/*/rank-*.log"))
        assert run.wait_until(lambda: run.status.get("recovery", {}).get("last", {}).get("source")) == "memory"
        assert {int(start) for start in (tmp_path / "starts-0").read_text().split()[1:]} == spares - {pid}
