"""A loop in which rank 0 dies once before each kind of collective. It prints all that it has seen."""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import all_reduce

from disttrain_runtime import resumable
from support.gpu.programs.common import JOB, kill_after_pause, print_result, print_start

device = torch.device(torch.accelerator.current_accelerator().type, int(os.environ["LOCAL_RANK"]))
torch.accelerator.set_device_index(device.index)
dist.init_process_group("nccl")
model = nn.Linear(1, 1).to(device)
model.register_buffer("table", torch.ones(4096, 8, device=device))
model.register_buffer("small", torch.ones(2, dtype=torch.int64, device=device), persistent=False)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
ddp = nn.parallel.DistributedDataParallel(model)
subgroup = dist.new_group()
collectives = [
    lambda x: all_reduce(x, dist.ReduceOp.MAX),
    lambda x: dist.broadcast(x, 0, async_op=True).wait(),
    lambda x: dist.all_gather([x, x.clone()], x.clone(), subgroup),
]


def die_once(completed_steps, step):
    if dist.get_rank() == 0 and completed_steps == step and not (marker := JOB / f"killed-{step}").exists():
        marker.touch()
        kill_after_pause(model)


def print_seen(value):
    print(f"SEEN {float(value)}", flush=True)  # A variable would be rolled back with the failed step.


print_start(0, model)
for step in resumable(range(22)):
    optimizer.zero_grad()
    die_once(step, 3)
    loss = ddp(torch.ones(1, device=device)).sum()
    die_once(step, 6)
    loss.backward()
    print_seen(model.bias.grad.item())
    die_once(step, 9)
    all_reduce(value := torch.ones((), device=device), dist.ReduceOp.MAX)
    print_seen(1 if value == 1 else 0)
    optimizer.step()
    for index, collective in enumerate(collectives):
        die_once(step + 1, 12 + 3 * index)
        collective(value := torch.ones(1, device=device))
        print_seen(value)
print_result(model, {*model.table.flatten().tolist(), *model.small.tolist()})
dist.destroy_process_group()
