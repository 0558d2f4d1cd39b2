"""A loop whose job is edited or resized, or loses its position. See `planned_faults` for FAULTS."""

import argparse
import hashlib
import os
import time

import torch
import torch.distributed as dist
from planned_faults import count_restarts, reach
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("--kind")
parser.add_argument("--repeat-after", type=int, help="start the epoch again after this step, as the fallback does")
args = parser.parse_args()
LR = 0.01


def read_batches(loader, step):
    if args.repeat_after and step < args.repeat_after < step + len(loader):
        return [*list(loader)[: args.repeat_after - step], *loader]
    return loader


def train_epoch(model, step, rank):
    for batch in read_batches(loader, step):
        step += 1
        reach(step)
        time.sleep(float(os.environ.get("STEP_SECONDS", "0")))
        if rank == 0:
            print(f"computing {step} at {optimizer.param_groups[0]['lr']}\n", end="", flush=True)
        optimizer.zero_grad()
        (model(batch) - 1).square().mean().backward()
        optimizer.step()
        if schedule is not None:
            schedule.step()
    return step


dist.init_process_group("gloo")
torch.manual_seed(0)
rows = torch.randn(80, 8)
loader = DataLoader(rows, 4, sampler=DistributedSampler(rows))
model = nn.Sequential(nn.Linear(8, 2), nn.BatchNorm1d(2))
if dist.get_world_size() > 1:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), LR)
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, LR, 3 * len(loader)) if args.kind == "one-cycle" else None
step = 0
for epoch in range(3):
    loader.sampler.set_epoch(epoch)
    if args.kind == "fails-to-seek" and count_restarts() in (1, 2):
        raise ZeroDivisionError
    step = train_epoch(model, step, dist.get_rank())
weights = [parameter.tolist() for parameter in model.parameters()]
digest = hashlib.sha256(repr(weights).encode()).hexdigest()[:12]
updates = int(next(iter(optimizer.state.values()))["step"])
print(
    f"final rank={dist.get_rank()} world={dist.get_world_size()} step={updates} digest={digest}\n", end="", flush=True
)
dist.barrier()
dist.destroy_process_group()
