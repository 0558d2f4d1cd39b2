"""Loops that call `protect`, in several styles. An epoch has 10 steps, and training has 40.

DIE lists one RANK@STEP for each start, which kills that rank before the backward pass of that step. Step 41 is after
training.
"""

import argparse
import hashlib
import itertools
import multiprocessing
import os
import signal
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

from disttrain_runtime import log_metrics, protect

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

parser = argparse.ArgumentParser()
parser.add_argument("style")
parser.add_argument("--output-dir")
parser.add_argument("--epochs", type=int, default=4)
options = parser.parse_args()
dist.init_process_group("gloo")
RANK, WORLD = dist.get_rank(), dist.get_world_size()
torch.manual_seed(RANK)


class Rows(Dataset):
    def __len__(self):
        return 40 * WORLD

    def __getitem__(self, index):
        return torch.sin(torch.arange(8.0) * index) + 0.1 * torch.randn(8)


class Stream(IterableDataset):
    def __iter__(self):
        return (data[index] for index in torch.randperm(40).tolist())


class Momentum:
    """An optimizer that is not torch's."""

    def __init__(self, parameters):
        self.velocities = {parameter: torch.zeros_like(parameter) for parameter in parameters}

    @torch.no_grad()
    def step(self):
        for parameter, velocity in self.velocities.items():
            parameter -= 0.01 * velocity.mul_(0.9).add_(parameter.grad)

    def state_dict(self):
        return dict(enumerate(self.velocities.values()))

    def load_state_dict(self, state):
        for index, velocity in enumerate(self.velocities.values()):
            velocity.copy_(state[index])


class Engine:
    """A library's trainer, which skips the batches that are done by itself."""

    def __init__(self, model, optimizer):
        self.model, self.optimizer, self.done = model, optimizer, 0

    def state_dict(self):
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict(), "done": self.done}

    def load_state_dict(self, state):
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        self.done = state["done"]

    def run(self, loader, after_update):
        next(iter(loader))  # It looks at a batch first.
        for epoch in range(self.done // len(loader), options.epochs):
            loader.sampler.set_epoch(epoch)
            for batch in itertools.islice(loader, self.done % len(loader), None):
                update(batch, self.done + 1, self.optimizer)
                after_update()
                self.done += 1


def inject(step):
    time.sleep(float(os.environ.get("STEP_SECONDS", "0")))
    faults = os.environ.get("DIE", "").split()[int(os.environ["TORCHELASTIC_RESTART_COUNT"]) :]
    if faults and faults[0].endswith(f"@{step}"):
        dist.barrier()  # Otherwise, the other ranks might be ended before they have reported the previous step.
    if faults[:1] == [f"{RANK}@{step}"]:
        os.kill(os.getpid(), signal.SIGKILL)


def update(batch, step, optimizer, penalty=0):
    model.zero_grad()
    loss = (model(batch) - batch.sum(1, keepdim=True)).pow(2).mean() + 0.01 * penalty
    inject(step)
    loss.backward()
    optimizer.step()
    os.write(1, f"rank {RANK} has made step {step}\n".encode())
    return loss


def train_epochs():
    """One schedule steps at the start of an epoch and one at its end, where the training data is also evaluated."""
    before = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    after = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    with protect(model=model, optimizer=optimizer, schedulers=[before, after], loader=loader) as session:
        for epoch in range(session.epoch, options.epochs):
            sampler.set_epoch(epoch)
            before.step()
            for index, batch in enumerate(loader, session.batch + 1):
                session.end_step(update(batch, 10 * epoch + index, optimizer))
                log_metrics(epoch=epoch)
            optimizer.zero_grad()  # Once FSDP2 has gathered the model, `model.zero_grad` misses the shards.
            with torch.no_grad():
                for batch in loader:
                    model(batch)
            after.step()
    return session.step


def train_steps():
    """A generator repeats the loader, and each step sets its rate and runs the network before it takes its batch."""

    def repeat():
        while True:
            yield from loader

    with protect(model=model, optimizer=optimizer, loader=loader) as session:
        batches = repeat()
        for step in range(session.step + 1, 10 * options.epochs + 1):
            optimizer.param_groups[0]["lr"] = 0.1 / step
            noise = torch.randn(8)
            penalty = network(noise).sum()
            update(next(batches) + noise, step, optimizer, penalty)
            session.end_step()
    return session.step


def train_without_loader():
    """It stops early, so that only the result says that it has finished."""
    average = {"weight": torch.zeros(1, 8)}
    with protect(model=model, optimizer=optimizer, average=average) as session:
        for step in itertools.count(session.step + 1):
            update(torch.randn(4, 8) + average["weight"], step, optimizer)
            average["weight"] = 0.9 * average["weight"] + 0.1 * network[-1].weight.detach()
            session.end_step()
            if step >= 10 * options.epochs:
                break
    return session.step


def train_engine():
    engine = Engine(model, Momentum(model.parameters()))
    with protect(engine=engine, loader=loader) as session:
        engine.run(loader, session.end_step)
    return engine.done


def train_with_mistakes():
    """It keeps its loader to itself, ignores the step, and ends a step in the middle of each accumulation."""
    with protect(model=model, optimizer=optimizer) as session:
        for index, batch in enumerate(loader):
            model(batch).mean().backward()
            if index % 2:
                optimizer.step()
                optimizer.zero_grad()
            session.end_step()
    return session.step


data = Rows()
sampler = DistributedSampler(data)
if options.style == "fsdp-stream":
    loader = DataLoader(Stream(), 4)
elif options.style == "steps":
    loader = DataLoader(torch.utils.data.Subset(data, range(RANK, len(data), WORLD)), 4, shuffle=True)
else:
    has_workers = options.style == "workers"
    loader = DataLoader(data, 4, sampler=sampler, num_workers=2 * has_workers, persistent_workers=has_workers)
network = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.2), nn.Tanh(), nn.Linear(8, 1))
if options.style == "fsdp-stream":
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(network, mesh=dist.device_mesh.init_device_mesh("cpu", (WORLD,)))
else:
    model = nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
styles = {
    "steps": train_steps,
    "no-loader": train_without_loader,
    "engine": train_engine,
    "mistakes": train_with_mistakes,
}
steps = styles.get(options.style, train_epochs)()
if options.style == "fsdp-stream":
    model.reshard()
inject(steps + 1)
weights = [getattr(parameter, "to_local", parameter.detach)().tolist() for parameter in model.parameters()]
digest = hashlib.sha256(repr([weights, torch.rand(1)]).encode()).hexdigest()[:12]
os.write(1, f"final rank={RANK} world={WORLD} step={steps} digest={digest}\n".encode())
dist.barrier()
dist.destroy_process_group()
