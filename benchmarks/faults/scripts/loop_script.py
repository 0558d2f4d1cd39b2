"""The programs with a loop of their own. `plain` receives the faults, and the others are healthy."""

import socket
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

import torch
import torch.distributed as dist
from imitation import record_occurrence
from torch import nn
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from workload import (
    OPTIONS,
    PASS_SECONDS,
    PAUSE_SECONDS,
    RANK,
    WIDTH,
    Model,
    Rows,
    log_step,
    print_digest,
)

PERIOD = 40
"""The number of steps after which a healthy program's behavior recurs."""


def build_loader() -> DataLoader:
    """Return this rank's batches."""
    rows = Rows()
    return DataLoader(rows, sampler=DistributedSampler(rows, shuffle=False))


def train(model: Model, periodic: Callable[[Model, int], None] | None = None) -> None:
    """Train with DDP, and call `periodic` with the model and the step after every `PERIOD` steps."""
    wrapped, optimizer = DistributedDataParallel(model), torch.optim.AdamW(model.parameters())
    for step, batch in enumerate(build_loader(), 1):
        optimizer.zero_grad()
        wrapped(**batch)["loss"].backward()
        optimizer.step()
        log_step(step)
        if periodic and step % PERIOD == 0:
            periodic(model, step)
            record_occurrence()


def evaluate(model: Model, step: int) -> None:
    """Evaluate on rank 0 while the other ranks wait. Collective."""
    if RANK == 0:
        batches = round(PAUSE_SECONDS / PASS_SECONDS) if PASS_SECONDS else 1
        with torch.no_grad():
            print(step, sum(model(**Rows()[index])["loss"].item() for index in range(batches)) / batches)
    dist.barrier()


def compile_kernel(model: Model, step: int) -> None:
    """Wait for a compiler process on the one rank that has met a new shape, which is another rank each time."""
    if step // PERIOD % 2 == RANK:
        subprocess.run(["sleep", str(PAUSE_SECONDS)], check=True)


def request_rewards(model: Model, step: int) -> None:
    """Wait on a silent socket on all ranks."""
    client, server = socket.socketpair()
    with client, server:
        threading.Timer(PAUSE_SECONDS, server.send, [b"1"]).start()
        client.recv(1)


def prune_unit(model: Model, step: int) -> None:
    """Close one more gate for good, by setting its trained logit to minus infinity."""
    model.gates.data[step // PERIOD] = float("-inf")


def train_with_scaler(model: Model) -> None:
    """Train in float16 with a scale that starts too high, and that soon grows too high again."""
    wrapped, optimizer = DistributedDataParallel(model), torch.optim.AdamW(model.parameters())
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**22, growth_interval=5)
    for step, batch in enumerate(build_loader(), 1):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = wrapped(**batch)["loss"]
        scaler.scale(loss).backward()
        if step > PERIOD and not all(each.grad.isfinite().all() for each in model.parameters()):
            record_occurrence()
        scaler.step(optimizer)
        scaler.update()
        log_step(step)


def train_with_skips(model: Model) -> None:
    """Skip the update after each batch that gives a NaN loss on rank 1."""
    wrapped, optimizer = DistributedDataParallel(model), torch.optim.AdamW(model.parameters())
    for step, batch in enumerate(build_loader(), 1):
        if RANK == 1 and step % PERIOD == 0:
            batch["labels"].fill_(float("nan"))
        optimizer.zero_grad()
        wrapped(**batch)["loss"].backward()
        if nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite():
            optimizer.step()
        else:
            record_occurrence()
        log_step(step)


def train_locally(model: Model, synchronous_steps: int) -> None:
    """Average the gradients in the first steps, and then only the weights in every fourth step."""
    wrapped, optimizer = DistributedDataParallel(model), torch.optim.SGD(model.parameters(), 0.01)
    for step, batch in enumerate(build_loader(), 1):
        optimizer.zero_grad()
        with wrapped.no_sync() if step > synchronous_steps else nullcontext():
            wrapped(**batch)["loss"].backward()
        optimizer.step()
        if step > synchronous_steps and step % 4 == 0:
            average_parameters(model.parameters(), dist.group.WORLD)
            record_occurrence()
        log_step(step)


def train_stages(model: Model) -> None:
    """Train a pipeline of two stages, of which the second takes three times as long."""
    stage = model.head if RANK else model.hidden
    stage.register_forward_hook(lambda *_: time.sleep(PASS_SECONDS * (3 if RANK else 1)))
    optimizer = torch.optim.AdamW(stage.parameters())
    for step in range(1, OPTIONS.steps + 1):
        batch = Rows()[step]
        received = torch.empty(len(batch["inputs"]), WIDTH)
        optimizer.zero_grad()
        if RANK == 0:
            activations = stage(batch["inputs"]).tanh()
            dist.send(activations.detach(), 1)
            dist.recv(received, 1)
            activations.backward(received)
        else:
            dist.recv(received, 0)
            nn.functional.mse_loss(stage(received.requires_grad_()), batch["labels"]).backward()
            dist.send(received.grad, 0)
        optimizer.step()
        log_step(step)
    record_occurrence()


PROGRAMS = {
    "plain": train,
    "long-evaluation": partial(train, periodic=evaluate),
    "late-compilation": partial(train, periodic=compile_kernel),
    "reward-server": partial(train, periodic=request_rewards),
    "infinities": partial(train, periodic=prune_unit),
    "grad-scaler": train_with_scaler,
    "skipped-batches": train_with_skips,
    "local-sgd": partial(train_locally, synchronous_steps=0),
    "post-local-sgd": partial(train_locally, synchronous_steps=PERIOD),
    "uneven-stages": train_stages,
}

if __name__ == "__main__":
    dist.init_process_group("gloo")
    network = Model()
    PROGRAMS[OPTIONS.program](network)
    print_digest(network)
    dist.destroy_process_group()
