"""A TrainingContext loop that validates every 15 steps.

The option `tracker` opens a TCP connection after the group has formed, and `average` registers custom state.
`fsdp` shards the model.
"""

import os
import socket

import torch
import torch.distributed as dist
from torch import nn

from disttrain_runtime import TrainingContext, init_process_group
from support.gpu.programs.common import CASES, get_steps, plan_faults, print_evaluation, print_result, print_start

inject = plan_faults(27, {"die-on-sigterm": 10, "kill-in-validation": 15, "link-error": 30})
accelerator = torch.accelerator.current_accelerator(check_available=True)
device = torch.device(accelerator.type, int(os.environ["LOCAL_RANK"])) if accelerator else torch.device("cpu")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 1)).to(device)
if "fsdp" in CASES:
    from torch.distributed.fsdp import fully_shard

    init_process_group()
    fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
# Each rank has its own data, so that a missing all-reduce changes the result.
data = [(x, x.sum(1, keepdim=True)) for x in torch.randn(8, 15, 4, 8)[int(os.environ["RANK"])]]
tracker = None
best = float("inf")


class Average:
    """A moving average that keeps the tensor that it is given, which works with torch.save and torch.load."""

    def __init__(self):
        self.value = model[0].weight.detach().clone()

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def validate(ctx, epoch):
    global best
    inject("validation", ctx.completed_steps, model)
    with torch.no_grad():
        error = (model.eval()(data[0][0].to(device)) - data[0][1].to(device)).square().mean()
    model.train()
    dist.all_reduce(error)
    value = error.item()
    print_evaluation(ctx.completed_steps, value)
    if value < best and ctx.rank == 0:
        best = value
        print(f"BEST model so far: epoch {epoch}, error {best:.4f}")


def train(ctx):
    global tracker
    print_start(ctx.completed_steps, model)
    ddp = model if "fsdp" in CASES else ctx.ddp(model)
    if "tracker" in CASES and tracker is None:
        server = socket.create_server(("127.0.0.1", 0))
        tracker = socket.create_connection(server.getsockname()), server
    for epoch in ctx.epochs(get_steps(45) // len(data)):
        for inputs, targets in ctx.batches(data):
            with ctx.step():
                inject("start", ctx.completed_steps, model)
                optimizer.zero_grad()
                loss = (ddp(inputs.to(device)) - targets.to(device)).square().mean()
                inject("forward", ctx.completed_steps, model)
                loss.backward()
                optimizer.step()
                if "average" in state:
                    state["average"].value.lerp_(model[0].weight.detach(), 0.1)
            if tracker:
                tracker[0].sendall(b".")
        validate(ctx, epoch)


state = {"model": model, "optimizer": optimizer}
if "average" in CASES:
    state["average"] = Average()
TrainingContext(state).run(train)
print_result(model, *([state["average"].value.sum().item()] if "average" in state else []))
