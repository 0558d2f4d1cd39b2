"""A loop of 30 steps with FSDP2 or DDP, and over 16 MiB of state for each rank."""

import argparse
import hashlib

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("kind", choices=("fsdp", "ddp"))
parser.add_argument("--nan-step", type=int)
parser.add_argument("--width", type=int, default=1700)
options = parser.parse_args()
width = options.width
is_sharded = options.kind == "fsdp"

torch.manual_seed(0)
dist.init_process_group("gloo")
model = nn.Sequential(nn.Linear(16, width), nn.Linear(width, width), nn.Dropout(0.1), nn.Linear(width, 4))
if is_sharded:
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
torch.manual_seed(dist.get_rank())

for step in range(1, 31):
    inputs = torch.randn(2, 16)
    nn.functional.cross_entropy(model(inputs), inputs[:, :4].argmax(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == options.nan_step and dist.get_rank() == 1:
        model[0].weight.detach().to_local().fill_(torch.nan)

weights = [p.full_tensor() if is_sharded else p for p in model.parameters()]
digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in weights)).hexdigest()[:16]
print(f"final rank={dist.get_rank()} world={dist.get_world_size()} step=30 digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
