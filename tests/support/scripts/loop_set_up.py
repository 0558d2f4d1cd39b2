"""A loop whose set-up gives another result when it runs again. The first of its three epochs is the best one.

FAULTS has one word for each start: the step before which rank 1 is killed, `pod:STEP` to wait there for the test, or
`set-up` to kill rank 0 after it has prepared the folders.
"""

import argparse
import hashlib
import os
import random
import shutil
import signal
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, random_split

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("--unseeded", action="store_true")
args = parser.parse_args()
RANK, STARTS = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
FAULT = dict(enumerate(os.environ.get("FAULTS", "").split())).get(STARTS)


def now():
    """The monotonic clock of nodes that were each booted a day after the last."""
    return time.monotonic() + 86400 * (9 - STARTS)


def prepare(way):
    out = args.output_dir / way / "run"
    if way == "dated":
        out = out.with_name(str(time.time_ns()))
    while way == "numbered" and out.exists():
        out = out.with_name(f"run{int(out.name[3:] or 1) + 1}")
    if way == "exits" and out.exists():
        sys.exit(0)
    if way == "clears":
        shutil.rmtree(out, ignore_errors=True)
    if way == "shell":
        os.system(f"rm -rf {out}")
    out.mkdir(parents=True, exist_ok=way != "refuses")
    (out / "scores.csv").write_text("")
    return out


def main():
    late = args.output_dir / "late" / "run"
    late_dated = args.output_dir / "late_dated" / str(time.time_ns())
    if late.is_dir():
        print("the folder exists")
        return -1
    folders = [prepare(way) for way in ("refuses", "exits", "clears", "dated", "numbered", "shell") if RANK == 0]
    logs = [(out / "train.log").open("w", buffering=1) for out in folders]
    dist.init_process_group("gloo")
    if FAULT == "set-up" and RANK == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    drawn = [random.random(), random.Random().random(), np.random.rand(), np.random.default_rng().random()]
    drawn.append(torch.rand(()).item())
    torch.manual_seed(0)
    rows = torch.randn(100, 8)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(8, 1)))
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    if args.unseeded:
        torch.seed()
    train, held_out = random_split(TensorDataset(rows, rows.sum(1, keepdim=True)), [80, 20])
    os.write(1, f"rank {RANK} has drawn {drawn} {held_out.indices}\n".encode())
    loader = DataLoader(train, 4, sampler=DistributedSampler(train))
    step, best, saves = 0, 0, []
    began = last_save = now()
    for score in (0.9, 0.7, 0.8):
        for inputs, targets in loader:
            step += 1
            if str(step) == FAULT and RANK == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            if f"pod:{step}" == FAULT:
                print("waiting for the test", flush=True)
                time.sleep(600)
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
            time.sleep(0.02)
            if now() - last_save > 0.01:
                saves.append(step)
                last_save = now()
        for out in [*folders, late, late_dated] if RANK == 0 else ():
            out.mkdir(parents=True, exist_ok=True)
            with (out / "scores.csv").open("a") as file:
                print(score, file=file)
            if score > best:
                torch.save(model.state_dict(), out / "best.pt")
        for log in logs:
            print(score, file=log)
        best = max(best, score)
    for out in [*folders, late, late_dated] if RANK == 0 else ():
        torch.load(out / "best.pt")
    digest = hashlib.sha256(repr([p.tolist() for p in model.parameters()]).encode()).hexdigest()[:16]
    os.write(1, f"final rank={RANK} world=2 step={step} digest={digest} saves={len(saves)} {now() > began}\n".encode())
    dist.barrier()
    dist.destroy_process_group()
    return 0


sys.exit(main())
