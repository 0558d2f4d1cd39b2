"""An own loop whose ranks hold different parameters. It knows nothing of disttrain.

`--layout` divides the model, and `--data-parallel` adds a second dimension of two ranks to the mesh. The variable
`PAUSES` lists the steps before which the job waits once, after printing "paused at N", until the file `go-N` exists.
"""

import argparse
import hashlib
import os
import random
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import pipelining
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

WIDTH, BATCH, BATCHES_PER_EPOCH = 6, 4, 16
CPU = torch.device("cpu")


class Block(nn.Module):
    def __init__(self, hidden=10):
        super().__init__()
        self.up, self.down, self.dropout = nn.Linear(WIDTH, hidden), nn.Linear(hidden, WIDTH), nn.Dropout(0.1)

    def forward(self, inputs):
        return self.down(self.dropout(self.up(inputs).tanh()))


class CountingBlock(Block):
    """Has the kinds of state that torch does not put back after it has inferred the shapes."""

    def __init__(self):
        super().__init__()
        self.calls = 0
        self.generator = torch.Generator().manual_seed(1)
        self.register_buffer("decay", torch.ones(()))

    def forward(self, inputs):
        self.calls += 1
        self.decay = self.decay * 0.99
        noise = random.random() + torch.rand((), generator=self.generator)
        return inputs + (self.calls / 200 + self.decay + noise / 10) * super().forward(inputs)


def build_stage(module, index, count, group):
    examples = []
    if isinstance(module, DistributedDataParallel):  # It does not support the pass that infers the shapes.
        examples = [torch.zeros(BATCH // 2, WIDTH, requires_grad=needs_grad) for needs_grad in (index > 0, True)]
    return pipelining.PipelineStage(module, index, count, CPU, *examples, group=group)


def build_pipeline(layout, mesh, wrap):
    """Return this rank's modules and their schedule."""
    rank, size, group = mesh.get_local_rank(), mesh.size(), mesh.get_group()
    count = size if layout == "stages" else 2 * size
    modules = {index: CountingBlock() for index in range(rank, count, size)}
    stages = [build_stage(wrap(each), index, count, group) for index, each in modules.items()]
    if layout == "stages":
        return [*modules.values()], pipelining.ScheduleGPipe(stages[0], 2, loss_fn=mse_loss)
    return [*modules.values()], pipelining.ScheduleInterleavedZeroBubble(stages, 2, loss_fn=mse_loss)


def build_model(layout, mesh):
    if layout == "tensor":
        return parallelize_module(CountingBlock(), mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})
    if layout != "equal-experts":
        torch.manual_seed(mesh.get_local_rank())
    return Block(12 // mesh.size()) if layout == "manual-tensor" else CountingBlock()


def compute_loss(model, batch, layout, mesh):
    outputs = model(batch)
    if layout != "tensor":
        own = outputs * batch[:, mesh.get_local_rank(), None].sigmoid() if "experts" in layout else outputs
        total = own.detach().clone()
        dist.all_reduce(total, group=mesh.get_group())
        outputs = own - own.detach() + total
    return mse_loss(outputs, batch.sin())


def run_pipeline(call, batch, mesh):
    """Call `step` or `eval` of a schedule. Only the first stage has the batch."""
    inputs = [batch] if mesh.get_local_rank() == 0 else []
    call(*inputs, target=torch.rand(BATCH, WIDTH) if mesh.get_local_rank() == mesh.size() - 1 else None)


def pause(step):
    if str(step) in os.environ.get("PAUSES", "").split():
        mark = Path(os.environ["MARKS"], f"go-{step}")
        dist.barrier()
        print(f"paused at {step}\n", end="", flush=True)
        while not mark.exists():
            time.sleep(0.02)


def compute_digest(modules):
    tensors = [tensor for module in modules for _, tensor in sorted(module.state_dict().items())]
    values = [(tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).tolist() for tensor in tensors]
    return hashlib.sha256(repr(values).encode()).hexdigest()[:16]


def main():
    parser = argparse.ArgumentParser()
    pipelines = ("stages", "interleaved")
    parser.add_argument("--layout", choices=[*pipelines, "tensor", "manual-tensor", "equal-experts"])
    parser.add_argument("--data-parallel", choices=["fsdp", "ddp"])
    parser.add_argument("--output-dir")
    options = parser.parse_args()
    dist.init_process_group("gloo")
    replicas = 2 if options.data_parallel else 1
    world = init_device_mesh("cpu", (replicas, dist.get_world_size() // replicas), mesh_dim_names=("data", "model"))
    mesh = world["model"]

    def wrap(module):
        if options.data_parallel == "ddp":
            return DistributedDataParallel(module, process_group=world.get_group("data"))
        return fully_shard(module, mesh=world["data"]) if options.data_parallel else module

    torch.manual_seed(0)
    random.seed(0)
    if options.layout in pipelines:
        model, (modules, schedule) = None, build_pipeline(options.layout, mesh, wrap)
    else:
        modules, schedule = [build_model(options.layout, mesh)], None
        model = wrap(modules[0])
    optimizer = torch.optim.AdamW([parameter for module in modules for parameter in module.parameters()], 0.01)
    torch.manual_seed(world.get_local_rank("data"))
    batches = range(BATCHES_PER_EPOCH)
    if schedule is None or mesh.get_local_rank() == 0:
        batches = DataLoader(
            torch.randn(BATCHES_PER_EPOCH * BATCH, WIDTH),
            BATCH,
            shuffle=True,
            num_workers=1,
            multiprocessing_context="fork",
        )

    step = 0
    for _ in range(5):
        for index, batch in enumerate(batches):
            if schedule is None:
                compute_loss(model, batch, options.layout, mesh).backward()
            else:
                run_pipeline(schedule.step, batch, mesh)
            if index % 2:
                step += 1
                pause(step)
                optimizer.step()
                optimizer.zero_grad()
                if step % 10 == 0 and options.layout == "stages":
                    with torch.no_grad():
                        run_pipeline(schedule.eval, batch, mesh)
    digest = compute_digest(modules)
    print(
        f"final rank={dist.get_rank()} world={dist.get_world_size()} step={step} digest={digest}\n", end="", flush=True
    )
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
