"""Tests that the script which `Client.train` uploads really trains, and that it prints no needless warning."""

import re
from pathlib import Path

import pytest
import torch

from disttrain.sdk.function import SCRIPT_NAME, build_script
from support.harness.local_run import LocalRun

pytestmark = pytest.mark.torch

ALARMING = re.compile(r"(?i).*(warn|error|failed|cannot|not connected| is off|\[[WE]\d).*")


def train(steps: int, path: str, *, is_distributed: bool = True) -> None:
    import torch
    import torch.distributed as dist
    from torch import nn

    rank, ranks = 0, 1
    if is_distributed:
        dist.init_process_group("gloo")
        rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    wrapped = nn.parallel.DistributedDataParallel(model) if is_distributed else model
    inputs = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))[rank::ranks]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.mse_loss(wrapped(inputs), inputs.sum(1, keepdim=True)).backward()
        optimizer.step()
    if rank == 0:
        torch.save(model.state_dict(), path)
    if is_distributed:
        dist.destroy_process_group()


def test_function_trains_on_two_workers(tmp_path: Path) -> None:
    (tmp_path / SCRIPT_NAME).write_text(build_script(train, {"steps": 20, "path": "model.pt"}))
    with LocalRun(tmp_path, cli=["--workers", "2", "--", "python", SCRIPT_NAME], snapshot_steps=None) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded" and status["progress"]["step"] == 20
    train(20, str(tmp_path / "expected.pt"), is_distributed=False)
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), torch.load(tmp_path / "expected.pt"))
    assert [event["reason"] for event in run.events if event["type"] == "Warning"] == ["NotProtected"]
    assert not [line for line in run.log.splitlines() if ALARMING.match(line)]
