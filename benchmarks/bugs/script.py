"""A DDP loop whose rank 0 has one mistake: `script.py KIND PLACE`."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

MISTAKES = {
    "AttributeError": lambda: model.module.wieght,
    "KeyError": lambda: model.state_dict()["wieght"],
    "NameError": lambda: modle,  # noqa: F821
    "TypeError": lambda: model.module(),
    "IndexError": lambda: model.module.weight[5],
    "ZeroDivisionError": lambda: 1 / len(model.module._buffers),
    "NotImplementedError": lambda: nn.Module()(torch.ones(8)),
    "shapes": lambda: model.module(torch.ones(4, 7)),
    "unpacking": lambda: [first for first, _ in [(1, 2, 3)]],
    "path": lambda: Path("results/notes.txt").write_text("done"),
    "ValueError": lambda: int("1e3"),
}


def reach(place: str) -> None:
    """Make the mistake if it belongs here."""
    if place == sys.argv[2] and dist.get_rank() == 0:
        MISTAKES[sys.argv[1]]()


dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
reach("set-up")
for epoch in range(3):
    for step in range(20):
        if (epoch, step) == (1, 7):
            reach("step")
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
    if epoch == 1:
        with torch.no_grad():
            model.module(torch.ones(4, 8))
            reach("evaluation")
reach("save")
dist.destroy_process_group()
