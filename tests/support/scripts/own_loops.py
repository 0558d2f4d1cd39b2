"""Training loops of several shapes that know nothing of disttrain, have no checkpoint code, and inject their faults.

    python own_loops.py --output-dir DIR KIND

FAULTS is a list of RANKS:PLACE:STEP, such as "1:forward:5 0+1:evaluation:8". Each kills these ranks once. The places
are forward (before the step's update), update (right after it) and evaluation. RANKS may also be "pod", or
"wait", with which rank 0 waits to be killed.
"""

import argparse
import copy
import hashlib
import multiprocessing
import os
import random
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("kind")
options = parser.parse_args()
RANK = int(os.environ["RANK"])


def inject(place, step):
    if place == "forward":
        time.sleep(float(os.environ.get("STEP_SECONDS", "0")))
    for fault in os.environ.get("FAULTS", "").split():
        ranks, *where = fault.split(":")
        marker = options.output_dir / f"{fault}-{RANK}"
        victims = ["0"] if ranks in ("pod", "wait") else ranks.split("+")
        if where == [place, str(step)] and str(RANK) in victims and not marker.exists():
            options.output_dir.mkdir(exist_ok=True)
            marker.touch()
            print(f"fault: {fault}", flush=True)
            if ranks == "wait":
                time.sleep(3600)
            if ranks == "pod":  # The path is /proc/PID/fd/NUMBER, with the PID of the agent.
                time.sleep(0.5)  # The step history reaches the volume in the background.
                os.kill(int(os.environ["DISTTRAIN_HEARTBEAT_FILE"].split("/")[2]), signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)


class Noisy(Dataset):
    """Draws from torch's and Python's global generators for each sample."""

    def __init__(self, size=48):
        self.inputs = torch.randn(size, 8, generator=torch.Generator().manual_seed(1))

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        inputs = self.inputs[index] + 0.1 * torch.randn(8) + 0.1 * random.random()
        return inputs, inputs.sum(0, keepdim=True)


class Mean:
    def __init__(self):
        self.total = self.count = 0

    def add(self, value):
        self.total += value
        self.count += 1


def build_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 1))
    torch.manual_seed(1 + RANK)
    random.seed(RANK)
    return model


def evaluate(model, step):
    model.eval()
    with torch.no_grad():
        error = sum(nn.functional.mse_loss(model(x), y) for x, y in DataLoader(Noisy(8), batch_size=4))
    inject("evaluation", step)
    dist.all_reduce(error)
    model.train()
    return error


def train_epoch(model, average, loader, optimizer, step):
    mean = Mean()
    for index, (inputs, targets) in enumerate(loader):
        loss = nn.functional.mse_loss(model(inputs), targets)
        inject("forward", step + 1)
        loss.backward()
        if index % 2:
            optimizer.step()
            step += 1
            inject("update", step)
            optimizer.zero_grad()
            with torch.no_grad():
                for mean_weight, weight in zip(average.parameters(), model.parameters(), strict=True):
                    mean_weight.lerp_(weight, 0.1)
        mean.add(loss.item())
    return step, mean.total / mean.count


class Prefetcher:
    """Reads one batch ahead, and adds noise to it."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        batches = []
        for inputs, targets in self.loader:
            batches.append((inputs + 0.1 * torch.randn(8), targets))
            if len(batches) > 1:
                yield batches.pop(0)
        yield from batches


def run_epochs(wrap=lambda loader: loader, **loader_options):
    """Epochs and steps in two functions, with accumulation, an average, and a schedule that follows the losses."""
    model = build_model()
    average = copy.deepcopy(model)
    wrapper = DistributedDataParallel(model, bucket_cap_mb=0.0001)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.3)
    data = Noisy(32 * dist.get_world_size())
    loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data), **loader_options)
    step = 0
    history = []
    for epoch in range(5):
        loader.sampler.set_epoch(epoch)
        step, mean = train_epoch(wrapper, average, wrap(loader), optimizer, step)
        scheduler.step(evaluate(wrapper, step))
        history.append(mean)
    return step, [*model.state_dict().values(), *average.parameters(), torch.tensor(history)]


def run_prefetcher():
    """Persistent workers, behind an iterator that reads ahead and draws random numbers."""
    return run_epochs(Prefetcher, num_workers=2, persistent_workers=True)


def run_iterator():
    """A `while` that takes batches with `next`, one step ahead, with a loss scale and two optimizers."""
    model = build_model()
    wrapper = DistributedDataParallel(model)
    optimizers = [torch.optim.Adam(model[0].parameters(), 0.02), torch.optim.SGD(model[1:].parameters(), 0.01, 0.9)]
    scaler = torch.amp.GradScaler("cpu", growth_interval=3)
    loader = DataLoader(Noisy(24), batch_size=4, shuffle=True, generator=torch.Generator().manual_seed(RANK))
    batches = iter(loader)
    inputs, targets = next(batches)
    step = 0
    best = 1e9
    while step < 20:
        if step % 8 == 0:
            best = min(best, float(evaluate(model, step)))
        loss = nn.functional.mse_loss(wrapper(inputs), targets)
        try:
            inputs, targets = next(batches)
        except StopIteration:
            batches = iter(loader)
            inputs, targets = next(batches)
        inject("forward", step + 1)
        scaler.scale(loss).backward()
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
        step += 1
        inject("update", step)
        wrapper.zero_grad()
    return step, [*model.state_dict().values(), torch.tensor([best, scaler.get_scale()])]


def cycle(loader):
    epoch = 0
    while True:
        loader.sampler.set_epoch(epoch)
        yield from loader
        epoch += 1


def run_sharded():
    """FSDP2, and one loop over an endless generator."""
    from torch.distributed.fsdp import fully_shard

    model = build_model()
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
    data = Noisy()
    for step, (inputs, targets) in zip(
        range(1, 21), cycle(DataLoader(data, 4, sampler=DistributedSampler(data))), strict=False
    ):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs), targets)
        inject("forward", step)
        loss.backward()
        optimizer.step()
        inject("update", step)
        scheduler.step()
    return step, [parameter.full_tensor() for parameter in model.parameters()]


def run_critic():
    """Updates at two depths, errors that are caught, and an evaluation in which only rank zero trains a probe."""
    model, critic = build_model(), DistributedDataParallel(nn.Linear(1, 1))
    wrapper = DistributedDataParallel(model)
    optimizer, critic_optimizer = (torch.optim.Adam(each.parameters(), 0.02) for each in (model, critic))
    step = 0
    for _ in range(0, 6, 2):
        for seed in torch.randperm(3, generator=torch.Generator().manual_seed(1)).tolist():
            inputs = torch.randn(4, 8) + seed
            for _ in range(2):
                inject("forward", step + 1)
                critic_optimizer.zero_grad()
                critic(torch.randn(4, 1)).square().mean().backward()
                try:
                    critic_optimizer.step()
                except Exception:
                    continue
                step += 1
                inject("update", step)
            optimizer.zero_grad()
            loss = (wrapper(inputs) * critic.module.weight.detach()).square().mean()
            inject("forward", step + 1)
            loss.backward()
            optimizer.step()
            step += 1
            inject("update", step)
        if RANK == 0:
            probe = torch.ones(1, requires_grad=True)
            probe.square().sum().backward()
            torch.optim.SGD([probe], 0.1).step()
    return step, [*model.parameters(), *critic.parameters()]


def run_accelerate():
    """Accelerate's wrappers and accumulation, with a progress bar and an early end."""
    from accelerate import Accelerator
    from tqdm import tqdm

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = build_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.97**step)
    loader = DataLoader(Noisy(56), batch_size=4, shuffle=True)
    model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
    step = 0
    for _ in range(9):
        for inputs, targets in tqdm(loader, disable=True):
            with accelerator.accumulate(model):
                loss = nn.functional.mse_loss(model(inputs), targets)
                inject("forward", step + 1)
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            step += accelerator.sync_gradients
            if accelerator.sync_gradients:
                inject("update", step)
            if step == 19:
                break
        evaluate(model, step)
        if step == 19:
            break
    return step, list(model.state_dict().values())


def run_fabric():
    """Fabric's wrappers, with the counter in a dict."""
    from lightning.fabric import Fabric

    size = int(os.environ["LOCAL_WORLD_SIZE"])
    fabric = Fabric(accelerator="cpu", strategy="ddp", devices=size, num_nodes=int(os.environ["WORLD_SIZE"]) // size)
    fabric.launch()
    model = build_model()
    model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), 0.02))
    loader = fabric.setup_dataloaders(DataLoader(Noisy(32), batch_size=4, shuffle=True))
    state = {"step": 0}
    while state["step"] < 20:
        for inputs, targets in loader:
            state["step"] += 1
            loss = nn.functional.mse_loss(model(inputs), targets)
            inject("forward", state["step"])
            fabric.backward(loss)
            optimizer.step()
            inject("update", state["step"])
            optimizer.zero_grad()
        evaluate(model, state["step"])
    return state["step"], list(model.state_dict().values())


if options.kind not in ("accelerate", "fabric"):
    dist.init_process_group("gloo")
steps, tensors = globals()[f"run_{options.kind}"]()
digest = hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()[:16]
print(f"final rank={RANK} world={dist.get_world_size()} step={steps} digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
