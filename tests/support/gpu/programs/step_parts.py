"""Delays rank 1 in each part of a step, and checks where both ranks count that time. The argument is the device."""

import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import _functional_collectives as functional
from torch.distributed.fsdp import fully_shard

from disttrain_runtime.rank.step_timer import TIMER, Part
from disttrain_runtime.torch_compat.waits import WAIT, wrap_function

CASES = [
    ("ddp", "data"),
    ("ddp", "forward"),
    ("ddp", "backward"),
    ("buffers", "optimizer"),
    ("fsdp", "optimizer"),
    ("fsdp", "backward"),
    ("callback", "forward"),
    ("all_reduce", "forward"),
    ("functional", "forward"),
]


def train(method, slow_part, device):
    def delay(part):
        time.sleep(0.4 if part == slow_part and dist.get_rank() == 1 else 0)

    def collate(samples):
        delay("data")
        return torch.stack(samples)

    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4) if method == "buffers" else nn.Tanh()).to(device)
    if method == "fsdp":
        fully_shard(model, mesh=dist.init_device_mesh(device.type, (2,)))
    elif method in ("ddp", "buffers"):
        model = nn.parallel.DistributedDataParallel(model)
    for step, batch in enumerate(torch.utils.data.DataLoader(torch.randn(8, 4), 2, collate_fn=collate)):
        outputs = model(batch.to(device))
        delay("forward")
        outputs.register_hook(lambda _: delay("backward"))
        if method == "callback" and dist.get_rank() == 0:  # On a GPU, it runs in another thread.
            outputs = torch.ones((), device=device, requires_grad=True)  # A task ends its step with such a leaf.
            outputs.register_post_accumulate_grad_hook(
                lambda _: torch.autograd.Variable._execution_engine.queue_callback(lambda: time.sleep(0.4))
            )
        outputs.backward(torch.ones_like(outputs))
        if method == "all_reduce":
            dist.all_reduce(model[0].weight.grad)
        elif method == "functional":
            functional.all_reduce(model[0].weight.grad, "sum", dist.group.WORLD).sum()
        delay("optimizer")
        outputs.sum().item()
        if step == 1:  # DDP has rebuilt its buckets.
            TIMER.start(device)
        TIMER.end_step(step)
    times = TIMER.summarize(dist.get_rank())
    parts = {"data": times.data_seconds, "compute": times.compute_seconds, "wait": times.wait_seconds}
    expected = "wait" if times.rank == 0 else "data" if slow_part == "data" else "compute"
    assert times.steps and max(parts, key=parts.get) == expected, (method, slow_part, times)


def train_compiled():
    """Return the weights after some compiled steps, and the size of each graph."""
    graphs = []
    torch.compiler.reset()
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    batches = iter(torch.utils.data.DataLoader(torch.randn(12, 4), 2))

    @torch.compile(backend=lambda graph, _: graphs.append(len(graph.graph.nodes)) or graph)
    def take_step():
        loss = model(next(batches)).sin().sum()
        loss.backward()
        dist.all_reduce(loss.detach(), async_op=True).wait()
        dist.all_reduce(loss.detach())

    for step in range(6):
        take_step()
        optimizer.step()
        TIMER.end_step(step)
    return model.module[0].weight.tolist(), graphs


if __name__ == "__main__":
    is_cpu = sys.argv[1] == "cpu"
    dist.init_process_group("gloo" if is_cpu else "nccl")
    if is_cpu:
        unmeasured = train_compiled()
        TIMER.start(torch.device("cpu"))
        assert (measured := train_compiled()) == unmeasured, (measured, unmeasured)
        assert TIMER.summarize(0).wait_seconds
    else:
        torch.accelerator.set_device_index(dist.get_rank())
    if simulator := sys.modules.get("simgpu.nccl"):  # It blocks the host there, where NCCL would block a stream.
        wrap_function((WAIT, simulator.Work, "wait"), TIMER.switch, Part.WAIT)
    for case in CASES:
        train(*case, torch.device("cpu") if is_cpu else torch.device(sys.argv[1], dist.get_rank()))
    dist.destroy_process_group()
