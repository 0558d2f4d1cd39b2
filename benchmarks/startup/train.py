"""A small data-parallel script that prints when it has completed its first step. Imports nothing of disttrain."""

import os
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 8))
optimizer = torch.optim.AdamW(model.parameters())
model(torch.randn(32, 64)).square().mean().backward()
optimizer.step()
print(f"first step: rank={os.environ['RANK']} time={time.time():.3f}\n", end="", flush=True)
dist.barrier()
dist.destroy_process_group()
os._exit(0)  # A rank under torchrun has aborted during the interpreter's shutdown, which ends the benchmark.
