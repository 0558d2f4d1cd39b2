"""A loop whose rank 1 is slow in its first process."""

import argparse
import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("--slow", action="store_true")
options = parser.parse_args()
STEPS = 150

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters())
torch.manual_seed(1 + dist.get_rank())


def pause(step):
    if step == 0:
        os.environ["IS_FIRST_PROCESS"] = "1"  # A recovery does not restore the environment.
    is_slow = dist.get_rank() == 1 and "IS_FIRST_PROCESS" in os.environ
    time.sleep(0 if not options.slow else 1.0 if is_slow else 0.25)


for step in range(STEPS):
    pause(step)
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
digest = hashlib.sha256(model.module.weight.detach().numpy()).hexdigest()[:16]
print(f"final rank={dist.get_rank()} world={dist.get_world_size()} step={STEPS} digest={digest}\n", end="")
dist.destroy_process_group()
