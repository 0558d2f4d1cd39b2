"""A plain loop whose data cannot be read after step 10, in the pods that have made step 1."""

import hashlib
import os
import pathlib
import time

import torch
import torch.distributed as dist


def read_batch(step):
    time.sleep(0.1)
    if "POD" in os.environ:
        old, dead = (pathlib.Path(os.environ["MARKERS"], name) for name in (os.environ["POD"], "dead"))
        if step == 1:
            old.touch()
        if old.exists() and (step > 10 or dead.exists()):
            dead.touch()
            raise OSError(107, "Transport endpoint is not connected", "/data/shard.tar")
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
