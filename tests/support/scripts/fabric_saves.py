"""A Fabric loop on random batches that resumes from its own file, which lacks the state of the generators."""

from pathlib import Path

import lightning
import torch
from torch import nn

fabric = lightning.Fabric(accelerator="cpu", devices=2, strategy="ddp")
fabric.launch()
torch.manual_seed(fabric.global_rank)
model = nn.Linear(8, 1)
model, optimizer = fabric.setup(model, torch.optim.Adam(model.parameters()))
state = {"model": model, "optimizer": optimizer, "step": 0}
if Path("last.ckpt").exists():
    fabric.load("last.ckpt", state)
for step in range(state["step"], 20):
    fabric.backward(model(torch.randn(4, 8)).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    state["step"] = step + 1
    if state["step"] % 4 == 0:
        fabric.save("last.ckpt", state)
