"""A TrainingContext loop in which rank 0 dies once before each kind of collective. It prints all that it has seen."""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import all_reduce

from disttrain_runtime import TrainingContext
from support.gpu.programs.common import JOB, kill_after_pause, print_result, print_start

device = torch.device(torch.accelerator.current_accelerator().type, int(os.environ["LOCAL_RANK"]))
model = nn.Linear(1, 1).to(device)
model.register_buffer("table", torch.ones(4096, 8, device=device))
model.register_buffer("small", torch.ones(2, dtype=torch.int64, device=device), persistent=False)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
seen = []


def die_once(ctx, step):
    if ctx.rank == 0 and ctx.completed_steps == step and not (marker := JOB / f"killed-{step}").exists():
        marker.touch()
        kill_after_pause(model)


def train(ctx):
    print_start(ctx.completed_steps, model)
    ddp = ctx.ddp(model)
    subgroup = dist.new_group()
    collectives = [
        lambda x: all_reduce(x, dist.ReduceOp.MAX),
        lambda x: dist.broadcast(x, 0, async_op=True).wait(),
        lambda x: dist.all_gather([x, x.clone()], x.clone(), subgroup),
    ]
    for _ in ctx.epochs(1):
        for inputs in ctx.batches([torch.ones(1)] * 22):
            with ctx.step():
                optimizer.zero_grad()
                die_once(ctx, 3)
                loss = ddp(inputs.to(device)).sum()
                die_once(ctx, 6)
                loss.backward()
                seen.append(model.bias.grad.item())
                die_once(ctx, 9)
                all_reduce(value := torch.ones((), device=device), dist.ReduceOp.MAX)
                seen.append(1 if value == 1 else 0)
                optimizer.step()
            for index, collective in enumerate(collectives):
                die_once(ctx, 12 + 3 * index)
                collective(value := torch.ones(1, device=device))
                seen.append(value)


TrainingContext({"model": model, "optimizer": optimizer}).run(train)
print_result(model, {*map(float, seen), *model.table.flatten().tolist(), *model.small.tolist()})
