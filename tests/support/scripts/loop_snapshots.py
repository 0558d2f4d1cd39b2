"""Loops that know nothing of disttrain, and whose recovery depends on what a snapshot has and when it is taken.

    python loop_snapshots.py --output-dir DIR KIND

FAULTS is a list of ACTION@POINT, one for each incarnation. The actions are kill (the last rank), pod, raise (on all
ranks) and deadlock. A point is the number of a step, before its update, or savedN, after the script's save of step N.
"""

import argparse
import hashlib
import multiprocessing
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("kind")
options = parser.parse_args()
dist.init_process_group("gloo")
RANK, WORLD_SIZE = dist.get_rank(), dist.get_world_size()


def reach(point):
    time.sleep(float(os.environ.get("STEP_SECONDS", "0")))
    faults = os.environ.get("FAULTS", "").split()[int(os.environ["TORCHELASTIC_RESTART_COUNT"]) :]
    action, _, planned = "".join(faults[:1]).partition("@")
    if planned != str(point):
        return
    if action == "pod":
        time.sleep(0.5)  # The step history reaches the volume in the background.
    dist.barrier()
    if action == "raise":
        raise ArithmeticError("a planned error")
    if action == "deadlock":
        dist.recv(torch.zeros(1), (RANK + 1) % WORLD_SIZE)
    if RANK == WORLD_SIZE - 1:
        agent = int(os.environ["DISTTRAIN_HEARTBEAT_FILE"].split("/")[2])
        os.kill(agent if action == "pod" else os.getpid(), signal.SIGKILL)
    time.sleep(3600)


def update(optimizer, loss, step):
    reach(step)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


class Images(Dataset):
    def __init__(self, size):
        self.samples = [(f"{index}.jpg", index % 4) for index in range(size)]

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return torch.randn(8) + index % 7, self.samples[index][1]


def run_average():
    """One long epoch with workers that augment, normalization layers, an average and a growing list."""
    model = DistributedDataParallel(nn.Sequential(*(nn.BatchNorm1d(8) for _ in range(6)), nn.Linear(8, 4)))
    optimizer = torch.optim.SGD(model.parameters(), 1e-3, momentum=0.9)
    average = AveragedModel(model.module, multi_avg_fn=get_ema_multi_avg_fn(0.99))
    data = Images(20_000)
    loader = DataLoader(data, 2, sampler=DistributedSampler(data), num_workers=2)
    losses = []
    for epoch in range(1):
        loader.sampler.set_epoch(epoch)
        for inputs, labels in loader:
            loss = nn.functional.cross_entropy(model(inputs), labels)
            update(optimizer, loss, len(losses) + 1)
            average.update_parameters(model.module)
            losses.append(loss.item())
            if len(losses) == 300:
                break
    return [*average.state_dict().values(), torch.tensor(losses)]


def run_local_steps():
    """The ranks share gradients for 12 steps, and from then on average their weights in every fourth step."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    torch.manual_seed(RANK + 1)
    for step in range(1, 25):
        reach(step)
        (model(torch.randn(4, 8)) - 1).square().mean().backward()
        for parameter in model.parameters() if step <= 12 else ():
            dist.all_reduce(parameter.grad, dist.ReduceOp.AVG)
        optimizer.step()
        optimizer.zero_grad()
        for parameter in model.parameters() if step % 4 == 0 else ():
            dist.all_reduce(parameter.data, dist.ReduceOp.AVG)
    return list(model.parameters())


def run_frozen():
    """A large frozen layer, which a set-up without a seed builds differently after a restart."""
    torch.manual_seed(RANK + 100 * int(os.environ["TORCHELASTIC_RESTART_COUNT"]))
    model = DistributedDataParallel(nn.Sequential(nn.Linear(2100, 2100).requires_grad_(False), nn.Linear(2100, 1)))
    optimizer = torch.optim.Adam(model.module[1].parameters())
    for step in range(1, 21):
        update(optimizer, model(torch.randn(2, 2100)).square().mean(), step)
    return list(model.parameters())


def run_short_epochs():
    """Epochs of two steps, whose order comes from a generator. Any error in an epoch is caught."""
    model = DistributedDataParallel(nn.Linear(8, 1))
    optimizer = torch.optim.Adam(model.parameters())
    rows, state = torch.randn(8, 8), {"epoch": 0, "step": 0}
    while state["epoch"] < 200:
        state["epoch"] += 1
        generator = torch.Generator().manual_seed(state["epoch"])
        try:
            for indices in torch.randperm(8, generator=generator).chunk(2):
                state["step"] += 1
                update(optimizer, (model(rows[indices]) - 1).square().mean(), state["step"])
        except Exception as error:
            print(f"skipping an epoch after {error!r}")
    return list(model.parameters())


def run_own_resume():
    """Rank zero saves after each epoch of 6 steps, and the script resumes without its random state."""
    model = DistributedDataParallel(nn.Sequential(nn.Dropout(0.2), nn.Linear(8, 4)))
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 5)
    loader = DataLoader(Images(12), 2, shuffle=True)
    first, progress = 0, {"step": 0, "rates": []}
    for path in sorted(options.output_dir.glob("*/state.pt"))[-1:]:
        first, progress, *states = torch.load(path)
        for owner, state in zip((model, optimizer, scheduler), states, strict=True):
            owner.load_state_dict(state)
    for epoch in range(first, 4):
        for inputs, labels in loader:
            progress["step"] += 1
            loss = nn.functional.cross_entropy(model(inputs), labels)
            update(optimizer, loss, progress["step"])
        scheduler.step()
        progress["rates"].append(scheduler.get_last_lr()[0])
        if RANK == 0:
            (folder := options.output_dir / str(epoch)).mkdir(parents=True, exist_ok=True)
            states = [owner.state_dict() for owner in (model, optimizer, scheduler)]
            torch.save([epoch + 1, progress, *states], folder / "state.pt")
        reach(f"saved{progress['step']}")
    return [*model.parameters(), torch.tensor(progress["rates"])]


torch.manual_seed(RANK)
tensors = globals()[f"run_{options.kind}"]()
digest = hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()[:16]
print(f"final rank={RANK} world={WORLD_SIZE} step=0 digest={digest}\n", end="", flush=True)
dist.barrier()
dist.destroy_process_group()
