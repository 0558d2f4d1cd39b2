"""Loops that are called or submitted more than once, and other habits of long jobs. See `planned_faults` for FAULTS."""

import argparse
import hashlib
import multiprocessing
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from planned_faults import count_restarts, reach
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.utils.data import DataLoader, DistributedSampler

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("kind")
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--epochs-per-run", type=int)
parser.add_argument("--lr", type=float, default=0.5**6)
parser.add_argument("--lower-lr-at", type=int)
parser.add_argument("--raise-at", type=int)
args = parser.parse_args()
if args.kind == "drawn-lr" and count_restarts():
    args.lr /= 4


def set_up(seed=0):
    torch.manual_seed(seed)
    model = nn.parallel.DistributedDataParallel(nn.Linear(8, 1))
    return model, torch.optim.AdamW(model.parameters(), args.lr)


def train_step(model, optimizer, batch, step):
    reach(step)
    if step == args.raise_at:
        raise ValueError("a planned error")
    if dist.get_rank() == 0:
        print(f"computing {step}\n", end="", flush=True)
    optimizer.zero_grad()
    (model(batch) - 1).square().mean().backward()
    optimizer.step()


def train_fold(fold):
    model, optimizer = set_up()
    began = time.perf_counter()
    for step in range(1, 7):
        train_step(model, optimizer, torch.randn(4, 8) + fold + dist.get_rank(), 6 * fold + step)
    print(f"the fold took {time.perf_counter() - began} s")
    dist.barrier()
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), args.output_dir / f"weights-{fold}.pt")
        (args.output_dir / f"fold-{fold}").write_text(str(model.module.weight.tolist()))
    dist.barrier()


def train_folds():
    def list_results():
        return [path.read_text() for path in sorted(args.output_dir.glob("fold-*"))]

    if args.kind == "folds-in-while":
        while len(list_results()) < 3:
            train_fold(len(list_results()))
    elif args.kind == "folds-repeated":
        [train_fold(fold) for fold in range(3)]
    elif args.kind == "folds-renumbered":
        for _, fold in enumerate(range(len(list_results()), 3)):
            train_fold(fold)
    else:
        for fold in range(len(list_results()), 3):
            train_fold(fold)
    return list_results()


def load_slowly(rows):
    time.sleep(0.9 if "FAULTS" in os.environ else 0)
    return torch.stack(rows)


def train_epochs():
    """Resume from the whole state (own-resume), from only the weights (warm-start), or not at all."""
    model, optimizer = set_up()
    rows = torch.randn(80, 8)
    slow = {"num_workers": 1, "collate_fn": load_slowly} if args.kind == "slow-batches" else {}
    loader = DataLoader(rows, 4, sampler=DistributedSampler(rows), **slow)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    if args.kind == "cosine":
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs, 1e-6)
    first, file = 0, args.output_dir / "last.pt"
    if file.exists() and args.kind in ("own-resume", "warm-start"):
        model.load_state_dict(torch.load(file)[0])
    if file.exists() and args.kind == "own-resume":
        _, moments, first = torch.load(file)
        optimizer.load_state_dict(moments)
        optimizer.param_groups[0]["lr"] = args.lr
    for epoch in range(first, args.epochs):
        loader.sampler.set_epoch(epoch)
        for step, batch in enumerate(loader, 10 * epoch + 1):
            if step == args.lower_lr_at:
                optimizer.param_groups[0]["lr"] /= 4
            train_step(model, optimizer, batch + torch.randn(8), step)
        schedule.step()
        if dist.get_rank() == 0:
            torch.save([model.state_dict(), optimizer.state_dict(), epoch + 1], file)
        if epoch + 1 - first == args.epochs_per_run:
            break
    return model.module.weight.tolist()


def train_local_steps():
    model, optimizer = set_up()
    model.register_comm_hook(PostLocalSGDState(None, None, 12, False), post_localSGD_hook)
    averager = PeriodicModelAverager(period=4, warmup_steps=12)
    for step in range(1, 25):
        train_step(model, optimizer, torch.randn(4, 8) + dist.get_rank(), step)
        averager.average_parameters(model.parameters())
    return model.module.weight.tolist()


dist.init_process_group("gloo")
args.output_dir.mkdir(exist_ok=True)
result = {"folds": train_folds, "local": train_local_steps}.get(args.kind.partition("-")[0], train_epochs)()
digest = hashlib.sha256(repr(result).encode()).hexdigest()[:12]
print(f"final rank={dist.get_rank()} world=2 step=0 digest={digest}\n", end="", flush=True)
dist.barrier()
dist.destroy_process_group()
