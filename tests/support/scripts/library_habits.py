"""Loops with the habits of training libraries. They know nothing of disttrain, and make 30 steps in three epochs.

    python library_habits.py --output-dir DIR KIND

With KILL, rank 1 is killed once, before the backward pass of step 19.
"""

import argparse
import hashlib
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("kind")
options = parser.parse_args()
dist.init_process_group("gloo")
RANK = dist.get_rank()
SAVE = options.output_dir / "last.pt"

torch.manual_seed(0)
rows = torch.randn(80, 8)
data = TensorDataset(rows, rows.sum(1, keepdim=True))
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1)))


def compute_loss(batch, step):
    if os.environ.get("KILL") and (RANK, step, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (1, 19, "0"):
        os.kill(os.getpid(), signal.SIGKILL)
    return (model(batch[0]) - batch[1]).pow(2).mean()


def load_checkpoint(*optimizers):
    if not SAVE.exists():
        return 0
    epoch, *states = torch.load(SAVE)
    for owner, state in zip((model, *optimizers), states, strict=True):
        owner.load_state_dict(state)
    return epoch


def save_checkpoint(epoch, *optimizers):
    if RANK == 0:
        SAVE.parent.mkdir(exist_ok=True)
        torch.save([epoch, *(owner.state_dict() for owner in (model, *optimizers))], SAVE)


def accumulate(optimizer, batch, step):
    optimizer.zero_grad()
    for part in zip(*(column.chunk(2) for column in batch), strict=True):
        compute_loss(part, step).backward()
    nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 10.0)


def run_dry_run():
    """A mock batch goes through the loop over micro-batches, after the script's own resume."""
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    first = load_checkpoint(optimizer)
    accumulate(optimizer, [torch.ones(4, 8), torch.ones(4, 1)], 0)
    for epoch in range(first, 3):
        loader.sampler.set_epoch(epoch)
        for index, batch in enumerate(loader, 1):
            accumulate(optimizer, batch, 10 * epoch + index)
            optimizer.step()
        save_checkpoint(epoch + 1, optimizer)


def train_batch(optimizers, batch, step):
    for optimizer in optimizers:
        model.zero_grad()
        optimizer.step(lambda: compute_loss(batch, step).backward())


def run_closures():
    """Each of two optimizers gets a closure, and the script resumes by itself."""
    optimizers = [torch.optim.AdamW(layer.parameters(), 0.01) for layer in model.module[::2]]
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    for epoch in range(load_checkpoint(*optimizers), 3):
        loader.sampler.set_epoch(epoch)
        for index, batch in enumerate(loader, 1):
            train_batch(optimizers, batch, 10 * epoch + index)
        save_checkpoint(epoch + 1, *optimizers)


class TableLoader(DataLoader):
    """Callers see the table as `dataset`. The iterator gets row numbers, so that a batch is one lookup."""

    def __iter__(self):
        vars(self)["dataset"] = range(len(data))
        batches = super().__iter__()
        vars(self)["dataset"] = data
        return batches


def draw_patches():
    while True:
        yield data[torch.randint(len(data), (4,))]


def run_two_sources():
    """One batch comes from a subclass of `DataLoader`, and one from an endless generator."""
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader = TableLoader(data, 4, sampler=DistributedSampler(data), collate_fn=lambda rows: data[torch.tensor(rows)])
    patches = draw_patches()
    for epoch in range(3):
        loader.sampler.set_epoch(epoch)
        for index, batch in enumerate(loader, 1):
            optimizer.zero_grad()
            compute_loss(list(map(torch.cat, zip(batch, next(patches), strict=True))), 10 * epoch + index).backward()
            optimizer.step()


globals()[f"run_{options.kind}"]()
digest = hashlib.sha256(repr([parameter.tolist() for parameter in model.parameters()]).encode()).hexdigest()[:16]
print(f"final rank={RANK} world=2 step=30 digest={digest}\n", end="", flush=True)
dist.barrier()
dist.destroy_process_group()
