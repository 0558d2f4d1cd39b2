"""A plain loop whose data cannot be read after step 10, for as long as one of the pods in BROKEN_PODS exists."""

import hashlib
import os
import pathlib
import time

import torch
import torch.distributed as dist


def read_batch(step):
    if os.environ.get("POD") in os.environ.get("BROKEN_PODS", "").split():
        marker = pathlib.Path(os.environ["MARKERS"], os.environ["POD"])
        if step > 10 or marker.exists():
            marker.touch()
            raise OSError(107, "Transport endpoint is not connected", "/data/shard.tar")
    time.sleep(0.1)
    return torch.randn(32, 16)


dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 1))
optimizer = torch.optim.Adam(model.parameters(), 3e-3)
torch.manual_seed(1 + dist.get_rank())
for step in range(1, 21):
    inputs = read_batch(step)
    loss = (model(inputs) - inputs[:, :1].sin()).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:12]
print(f"final rank={dist.get_rank()} world={dist.get_world_size()} step={step} digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
