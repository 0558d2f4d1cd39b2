"""A resumable loop that validates every 15 steps.

The option `average` keeps a moving average, `fsdp` shards the model, and `short-timeout` limits the collectives.
"""

import os
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn

from support.gpu.programs.common import CASES, get_steps, plan_faults, print_evaluation, print_result, print_start

inject = plan_faults(27, {"die-on-sigterm": 10, "kill-in-validation": 15, "link-error": 30})
accelerator = torch.accelerator.current_accelerator(check_available=True)
device = torch.device(accelerator.type, int(os.environ["LOCAL_RANK"])) if accelerator else torch.device("cpu")
if accelerator:
    torch.accelerator.set_device_index(device.index)
timeout = timedelta(seconds=15) if "short-timeout" in CASES else None
dist.init_process_group("nccl" if accelerator else "gloo", timeout=timeout)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 1)).to(device)
if "fsdp" in CASES:
    from torch.distributed.fsdp import fully_shard

    fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
# Each rank has its own data, so that a missing all-reduce changes the result.
data = [(x, x.sum(1, keepdim=True)) for x in torch.randn(8, 15, 4, 8)[int(os.environ["RANK"])]]
best = float("inf")


def validate(step, epoch):
    global best
    inject("validation", step, model)
    with torch.no_grad():
        error = (model.eval()(data[0][0].to(device)) - data[0][1].to(device)).square().mean()
    model.train()
    dist.all_reduce(error)
    value = error.item()
    print_evaluation(step, value)
    if value < best and dist.get_rank() == 0:
        best = value
        print(f"BEST model so far: epoch {epoch}, error {best:.4f}")


print_start(0, model)
ddp = model if "fsdp" in CASES else nn.parallel.DistributedDataParallel(model)
average = model[0].weight.detach().clone() if "average" in CASES else None
step = 0
for epoch in range(get_steps(45) // len(data)):
    for inputs, targets in data:
        inject("start", step, model)
        optimizer.zero_grad()
        loss = (ddp(inputs.to(device)) - targets.to(device)).square().mean()
        inject("forward", step, model)
        loss.backward()
        optimizer.step()
        step += 1
        if average is not None:
            average.lerp_(model[0].weight.detach(), 0.1)
    validate(step, epoch)
print_result(model, *([] if average is None else [average.sum().item()]))
dist.destroy_process_group()
