"""A loop of 12 steps in which each rank has 20 MB of its own, and sends almost no gradients."""

import argparse
import hashlib
import mmap
import os
import tempfile

import torch
import torch.distributed as dist
from torch import nn

SHARD_BYTES = 128 << 20

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("--map-files", action="store_true", help="First map 60 percent of the machine's memory.")
options = parser.parse_args()

dist.init_process_group("gloo")
if options.map_files:  # One file stands for all shards of a large model.
    with tempfile.TemporaryFile(dir="/var/tmp") as file:
        file.write(bytes(SHARD_BYTES))
        count = int(0.6 * os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE / SHARD_BYTES)
        flags = mmap.MAP_PRIVATE | mmap.MAP_POPULATE
        for shard in [mmap.mmap(file.fileno(), 0, flags, mmap.PROT_READ) for _ in range(count)]:
            shard.close()

torch.manual_seed(dist.get_rank())
head = nn.parallel.DistributedDataParallel(nn.Linear(1000, 1))
expert = nn.Embedding(5000, 1000, sparse=True)
optimizer = torch.optim.SGD([*head.parameters(), *expert.parameters()], 1e-4)

for _ in range(12):
    optimizer.zero_grad()
    head(expert(torch.randint(5000, (4,)))).square().mean().backward()
    optimizer.step()

weights = (*head.parameters(), *expert.parameters())
digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in weights)).hexdigest()[:16]
print(f"final rank={dist.get_rank()} world={dist.get_world_size()} step=12 digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
