"""Tests that a loop reports why a restart might not repeat its steps."""

import pytest

from support.harness.script_job import ScriptJob

pytestmark = pytest.mark.torch

SET_UP = """
import socket, torch
from torch.utils.data import DataLoader, IterableDataset

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)

def train_step(rows):
    optimizer.zero_grad()
    (model(rows) - 1).square().mean().backward()
    optimizer.step()
"""
UNREPEATABLE = {
    "from a socket": """
sender, receiver = socket.socketpair()
sender.sendall(bytes(48))
for step in range(12):
    train_step(torch.tensor(list(receiver.recv(4))).float())
""",
    "files that it removes": """
import os
os.system("for n in $(seq 0 11); do echo 1 > item-$n; done")
for step in range(12):
    train_step(torch.full((4,), float(open(f"item-{step}").read())))
    os.remove(f"item-{step}")
""",
    "from a command": """
import subprocess
for step in range(12):
    train_step(torch.full((4,), float(subprocess.check_output(["echo", "1"]))))
""",
    "from a queue": """
import queue
items = queue.Queue()
for step in range(12):
    items.put(step)
while not items.empty():
    train_step(torch.full((4,), float(items.get())))
""",
    "come from no DataLoader": """
for rows in (torch.ones(4) for _ in range(12)):
    train_step(rows)
""",
    "a stream without state_dict": """
class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(12, 4))
for rows in DataLoader(Stream()):
    train_step(rows)
""",
    "has trained before": """
for step in range(6):
    train_step(torch.ones(4))
for step in range(12):
    train_step(torch.zeros(4))
""",
}


@pytest.mark.parametrize("why", UNREPEATABLE)
def test_reason_for_unsafe_restart(tmp_path, why):
    (tmp_path / "train.py").write_text(SET_UP + UNREPEATABLE[why])
    job = ScriptJob(tmp_path, ["python", "train.py"], ranks=1, resume_loops=True, snapshot_every_steps=5).run()
    assert why in job.instrumentation.restart_obstacle
