"""A plain loop that saves its average of the weights on SIGTERM, but forgets it in its regular checkpoint.

It ends with that average, so after a kill every step is right and the result is wrong.
"""

import os
import signal
import sys

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
batches = torch.randn(8, dist.get_world_size(), 2, 4)
path = f"{sys.argv[1]}-{dist.get_rank()}.pt"
state = {"step": 0, "model": model.state_dict(), "average": torch.zeros(1, 4)}
if os.path.exists(path):
    state |= torch.load(path)
    model.load_state_dict(state["model"])
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))

replicated = torch.nn.parallel.DistributedDataParallel(model)
for step in range(state["step"] + 1, len(batches) + 1):
    optimizer.zero_grad()
    replicated(batches[step - 1, dist.get_rank()]).pow(2).mean().backward()
    optimizer.step()
    state["average"].lerp_(model.weight.detach(), 0.5)
    if step == 3:
        torch.save({"step": step, "model": model.state_dict()}, path)
    if signals:
        torch.save({"step": step, "model": model.state_dict(), "average": state["average"]}, path)
        sys.exit(143)
model.weight.data.copy_(state["average"])
dist.destroy_process_group()
