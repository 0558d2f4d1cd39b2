"""A DDP loop with four epochs of ten steps on two ranks, which prints its digest after each.

python epoch_loop.py [--protect | --fsdp] [--width N]
"""

import argparse
import hashlib
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("--protect", action="store_true")
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--width", type=int, default=64)
options = parser.parse_args()
if options.protect:
    from disttrain_runtime import protect

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(160, 16)
data = TensorDataset(inputs, (inputs @ torch.randn(16, 4)).argmax(1))
loader = DataLoader(data, 8, sampler=DistributedSampler(data))
width = options.width
model = nn.Sequential(
    nn.Linear(16, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, width), nn.Linear(width, 4)
)
if options.fsdp:
    from torch.distributed.fsdp import fully_shard

    fully_shard(model)
else:
    model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.001)
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)

with protect(model=model, optimizer=optimizer, loader=loader) if options.protect else nullcontext() as session:
    for epoch in range(session.epoch if session else 0, 4):
        loader.sampler.set_epoch(epoch)
        for batch, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(batch), labels).backward()
            optimizer.step()
            if session:
                session.end_step()
        digest = hashlib.sha256(nn.utils.parameters_to_vector(model.parameters()).detach().numpy()).hexdigest()[:16]
        print(
            f"final rank={dist.get_rank()} world={dist.get_world_size()} step={10 * epoch + 10} digest={digest}\n",
            end="",
        )
dist.destroy_process_group()
