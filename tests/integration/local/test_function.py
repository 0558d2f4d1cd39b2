"""Tests that the files which `Client.train` uploads really train, and that a normal start prints no warning."""

import re
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

from disttrain.sdk.function.script import SCRIPT_NAME, pack_function
from support.harness.local_run import LocalRun

pytestmark = pytest.mark.torch

FEATURES, SAMPLES = 4, 32
ALARMING = re.compile(r"(?i).*(warn|error|failed|cannot|not connected| is off|\[[WE]\d).*")


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(FEATURES, 1)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.linear(inputs)


def fit(model: nn.Module, steps: int, rank: int = 0, ranks: int = 1) -> None:
    inputs = torch.randn(SAMPLES, FEATURES, generator=torch.Generator().manual_seed(1))[rank::ranks]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True)).backward()
        optimizer.step()


def train(steps: int) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = Net()
    fit(nn.parallel.DistributedDataParallel(model), steps, dist.get_rank(), dist.get_world_size())
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), "model.pt")
    dist.destroy_process_group()


@pytest.mark.more
def test_function_trains_on_two_workers(tmp_path: Path) -> None:
    for name, content in pack_function(train, {"steps": 20}).items():
        (tmp_path / name).write_bytes(content)
    with LocalRun(tmp_path, cli=["--workers", "2", "--", "python", SCRIPT_NAME]) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded" and status["progress"]["step"] == 20
    torch.manual_seed(0)
    expected = Net()
    fit(expected, 20)
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), expected.state_dict())
    assert not [event for event in run.events if event["type"] == "Warning"]
    assert not [line for line in run.log.splitlines() if ALARMING.match(line)]
