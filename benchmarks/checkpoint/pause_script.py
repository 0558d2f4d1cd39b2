"""An FSDP2 loop that records how long it waits between two iterations. Usage: LOG MEGABYTES STEPS."""

import hashlib
import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

LAYERS = 20
log, megabytes, steps = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
width = 2 * round((megabytes * 1e6 / 12 / LAYERS) ** 0.5 / 2)  # With AdamW, a parameter has 12 bytes of state.

torch.manual_seed(0)
dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
model = nn.Sequential(*(nn.Linear(width, width) for _ in range(LAYERS)))
for module in (*model, model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)

starts, ends = [], []
for _ in range(steps):
    starts.append(time.perf_counter())
    model(torch.randn(2, width)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(megabytes / 1000)  # A rank that waits for its GPU leaves its core to the background threads.
    dist.barrier()  # The wait for a slower rank is not part of the pause.
    ends.append(time.perf_counter())

digest = hashlib.sha256(b"".join(p.to_local().detach().numpy().tobytes() for p in model.parameters())).hexdigest()
Path(f"{log}-{dist.get_rank()}").write_text(json.dumps({"starts": starts, "ends": ends, "digest": digest}))
dist.destroy_process_group()
