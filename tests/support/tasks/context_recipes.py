"""The recipes of docs/guides/training-context.md as complete programs: `context_recipes.py RECIPE [options]`.

Each rank ends with `final rank=R world=W step=N digest=…`. All ranks, and all runs with one world size, must agree.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import signal
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits as binary_loss
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, get_worker_info

from disttrain_contract.env import SHARD_FILES
from disttrain_runtime import TrainingContext, init_process_group
from disttrain_runtime.recovery.shard_buffer import ShardBuffer

EPOCHS, SAMPLES, BATCH_SIZE = 2, 72, 4
"""An epoch has 6 steps with three ranks, and 9 with two."""

parser = argparse.ArgumentParser()
parser.add_argument("recipe")
parser.add_argument("--folder", type=Path, required=True, help="for checkpoints and the markers of faults")
parser.add_argument("--loader-workers", type=int, default=0)
parser.add_argument("--subgroup", action="store_true")
parser.add_argument("--replicas", type=int, default=1, help="more than one means hybrid sharding")
parser.add_argument("--stateful", action="store_true", help="gives each FSDP rank a stream and a layer with state")
args = parser.parse_args()
OPTIONS: dict[str, Any] = {"checkpoint_dir": args.folder / "checkpoints", "checkpoint_every_steps": 4}


def print_line(line: str) -> None:
    print(f"{line}\n", end="", flush=True)


def damage_copies(shard: int) -> None:
    """Change each copy of a shard in this pod, because the next ranks may load any of them."""
    for path in os.environ[SHARD_FILES].split(os.pathsep):
        buffer = ShardBuffer(path)
        if buffer.label is not None and buffer.label.shard == shard:
            values = buffer.read()["state"]["optimizer"]["state"][0]["exp_avg"].values.numpy()
            with Path(path).open("r+b") as file:  # A change of the view would not reach the file.
                file.seek(file.read().index(values.tobytes()))
                file.write((values + 1).tobytes())


def inject_faults(ctx: TrainingContext, place: str) -> None:
    """Send this process a signal if FAULTS has `SIGNAL:RANK:PLACE:STEP` for this moment. Each fault strikes once.

    In the place of a signal, WAIT waits for the test to kill the pod, and DAMAGE changes the own shard copy and dies.
    OOM allocates 4 GiB.
    """
    for fault in os.environ.get("FAULTS", "").split():
        name, _, target = fault.partition(":")
        if target == f"{ctx.rank}:{place}:{ctx.engine.step}" and not (args.folder / fault).exists():
            (args.folder / fault).touch()
            if name == "WAIT":
                print_line(f"fault: {fault}")
                threading.Event().wait()
            if name == "OOM":
                torch.ones(2**30)
            if name == "DAMAGE":
                damage_copies(ctx.rank)
                name = "SIGKILL"
            os.kill(os.getpid(), signal.Signals[name])


def announce(ctx: TrainingContext) -> None:
    print_line(f"train: rank {ctx.rank} pid {os.getpid()} step {ctx.engine.step}")


def finish(ctx: TrainingContext, tensors: Iterable[Tensor]) -> None:
    digest = hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()[:16]
    print_line(f"final rank={ctx.rank} world={ctx.world_size} step={ctx.completed_steps} digest={digest}")


def make_sample(index: int) -> tuple[Tensor, int]:
    return torch.arange(8.0).add(index).sin(), index % 3


def make_classifier() -> nn.Sequential:
    return nn.Sequential(nn.Linear(8, 601), nn.Dropout(0.3), nn.Linear(601, 601), nn.ReLU(), nn.Linear(601, 3))


class NoisyPoints(Dataset[tuple[Tensor, int]]):
    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        inputs, target = make_sample(index)
        return inputs + 0.1 * torch.randn(8), target


class Stream(IterableDataset[tuple[Tensor, int, int]]):
    """A stream that shuffles by epoch and, like those of `datasets`, applies a loaded position within its epoch."""

    def __init__(self, rank: int, world_size: int) -> None:
        self.rank, self.world_size = rank, world_size
        self.epoch = self.position = 0
        self.loaded: dict[str, int] = {}

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def state_dict(self) -> dict[str, int]:
        return {"epoch": self.epoch, "position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.loaded, self.position = state, state["position"]

    def __iter__(self) -> Iterator[tuple[Tensor, int, int]]:
        self.position = self.loaded["position"] if self.loaded.get("epoch") == self.epoch else 0
        order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(self.epoch))
        share = order[self.rank :: self.world_size].tolist()
        if (worker := get_worker_info()) is not None:
            share = share[worker.id :: worker.num_workers]
        return self._read(share)

    def _read(self, share: list[int]) -> Iterator[tuple[Tensor, int, int]]:
        for index in share[self.position :]:
            self.position += 1
            yield *make_sample(index), index


def train_ddp_with_ema() -> None:
    """The script creates the group, the wrapper and the sampler at its top, and uses the group after training."""
    dist.init_process_group("gloo")
    if args.subgroup:
        dist.new_group()
    model = make_classifier()
    ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    ddp = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
    loader = DataLoader(NoisyPoints(), BATCH_SIZE, sampler=DistributedSampler(NoisyPoints()))

    def train(ctx: TrainingContext) -> None:
        announce(ctx)
        for _ in ctx.epochs(EPOCHS):
            for inputs, targets in ctx.batches(loader):
                with ctx.step():
                    optimizer.zero_grad()
                    loss = cross_entropy(ddp(inputs), targets)
                    inject_faults(ctx, "backward")
                    loss.backward()
                    optimizer.step()
                    inject_faults(ctx, "updated")
                    ema.update_parameters(model)

    ctx = TrainingContext({"model": model, "optimizer": optimizer, "ema": ema}, **OPTIONS)
    ctx.run(train)
    with torch.no_grad():
        ddp(torch.ones(1, 8))
    dist.barrier()
    finish(ctx, [*model.parameters(), *ema.parameters()])
    dist.destroy_process_group()


def train_gan() -> None:
    """The context creates the group. The discriminator is frozen while the generator learns."""
    generator = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 8))
    discriminator = nn.Sequential(nn.Linear(8, 64), nn.Dropout(0.3), nn.LeakyReLU(), nn.Linear(64, 1))
    g_optimizer, d_optimizer = torch.optim.Adam(generator.parameters()), torch.optim.Adam(discriminator.parameters())
    ones = torch.ones(BATCH_SIZE, 1)

    def train(ctx: TrainingContext) -> None:
        announce(ctx)
        g, d = ctx.ddp(generator), ctx.ddp(discriminator)
        loader = DataLoader(NoisyPoints(), BATCH_SIZE, sampler=DistributedSampler(NoisyPoints()))
        for _ in ctx.epochs(EPOCHS):
            for real, _ in ctx.batches(loader):
                with ctx.step():
                    fake = g(torch.randn(BATCH_SIZE, 4))
                    d_optimizer.zero_grad()
                    binary_loss(d(torch.cat([real, fake.detach()])), torch.cat([ones, 1 - ones])).backward()
                    d_optimizer.step()
                    discriminator.requires_grad_(False)
                    inject_faults(ctx, "backward")
                    g_optimizer.zero_grad()
                    binary_loss(discriminator(fake), ones).backward()
                    g_optimizer.step()
                    discriminator.requires_grad_(True)

    state = {"g": generator, "d": discriminator, "g_optimizer": g_optimizer, "d_optimizer": d_optimizer}
    ctx = TrainingContext(state, **OPTIONS)
    ctx.run(train)
    finish(ctx, [*generator.parameters(), *discriminator.parameters()])


def train_on_stream() -> None:
    """A buffer of the model counts how often each sample was trained on."""
    from torchdata.stateful_dataloader import StatefulDataLoader

    init_process_group()
    model, counts = make_classifier(), nn.Module()
    counts.register_buffer("seen", torch.zeros(SAMPLES))
    ddp = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
    stream = Stream(dist.get_rank(), dist.get_world_size())
    loader = StatefulDataLoader(stream, BATCH_SIZE, num_workers=args.loader_workers)

    def train(ctx: TrainingContext) -> None:
        announce(ctx)
        for _ in ctx.epochs(EPOCHS):
            for inputs, targets, indices in ctx.batches(loader):
                with ctx.step():
                    seen = torch.bincount(indices, minlength=SAMPLES)
                    dist.all_reduce(seen)
                    counts.seen += seen
                    optimizer.zero_grad()
                    loss = cross_entropy(ddp(inputs), targets)
                    inject_faults(ctx, "backward")
                    loss.backward()
                    optimizer.step()
                    inject_faults(ctx, "updated")

    state = {"model": ddp, "optimizer": optimizer, "counts": counts}
    ctx = TrainingContext(state, rank_local={"data": loader}, **OPTIONS)
    ctx.run(train)
    assert counts.seen.eq(EPOCHS).all(), counts.seen
    finish(ctx, model.parameters())


def train_with_accelerate() -> None:
    """Four microbatches make one update, so the last update of an epoch has fewer."""
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
    model = make_classifier()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = DataLoader(NoisyPoints(), BATCH_SIZE, shuffle=True)
    model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)

    def train(ctx: TrainingContext) -> None:
        announce(ctx)
        for _ in ctx.epochs(EPOCHS):
            for inputs, targets in ctx.batches(loader):
                with ctx.step(), accelerator.accumulate(model):
                    loss = cross_entropy(model(inputs), targets)
                    inject_faults(ctx, "backward")
                    accelerator.backward(loss)
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()

    ctx = TrainingContext({"accelerator": accelerator}, **OPTIONS)
    ctx.run(train)
    accelerator.wait_for_everyone()
    finish(ctx, accelerator.unwrap_model(model).parameters())
    accelerator.end_training()


class Centering(nn.Module):
    """Subtracts a running mean that differs between ranks and is in no state dict."""

    def __init__(self) -> None:
        super().__init__()
        self.mean = torch.zeros(3)

    def forward(self, inputs: Tensor) -> Tensor:
        if torch.is_grad_enabled():
            self.mean.lerp_(inputs.detach().mean(0), 0.5)
        return inputs - self.mean


def train_with_fsdp() -> None:
    """No layer's size is a multiple of the world size, so the shards are uneven."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    init_process_group()
    model = make_classifier()
    loader: Any = DataLoader(NoisyPoints(), BATCH_SIZE, sampler=DistributedSampler(NoisyPoints()))
    if args.stateful:
        from torchdata.stateful_dataloader import StatefulDataLoader

        model.append(Centering())
        loader = StatefulDataLoader(Stream(dist.get_rank(), dist.get_world_size()), BATCH_SIZE)
    shape = (args.replicas, dist.get_world_size() // args.replicas)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    mesh = mesh if args.replicas > 1 else mesh["shard"]
    fully_shard(model[2], mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)

    def train(ctx: TrainingContext) -> None:
        announce(ctx)
        for _ in ctx.epochs(EPOCHS):
            for inputs, targets, *_ in ctx.batches(loader):
                with ctx.step():
                    optimizer.zero_grad()
                    loss = cross_entropy(model(inputs), targets)
                    inject_faults(ctx, "backward")
                    loss.backward()
                    optimizer.step()
                    inject_faults(ctx, "updated")
                    scheduler.step()
            with torch.no_grad():  # An evaluation leaves the root module unsharded.
                model(torch.ones(1, 8))

    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    ctx = TrainingContext(state, rank_local={"data": loader} if args.stateful else None, **OPTIONS)
    ctx.run(train)
    finish(ctx, [tensor.full_tensor() for tensor in model.state_dict().values()])
    dist.destroy_process_group()


RECIPES = {
    "ddp": train_ddp_with_ema,
    "gan": train_gan,
    "stream": train_on_stream,
    "accelerate": train_with_accelerate,
    "fsdp": train_with_fsdp,
}
torch.manual_seed(0)
RECIPES[args.recipe]()
