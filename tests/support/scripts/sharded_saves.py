"""Trains with a tensor that only its rank has, saves it from each rank, and resumes from the newest save.

The format `dcp` is a folder for each step with `.metadata` last. With `files`, each rank writes a file for each step, and
with `in-place` it replaces one file. A rank prints the step of what it has loaded.
"""

import argparse
import hashlib
import os
import shutil
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path, required=True)
parser.add_argument("--format", choices=["dcp", "files", "in-place"], default="dcp")
parser.add_argument("--steps", type=int, default=600)
args = parser.parse_args()
SAVE_STEPS = 30


def report(line: str) -> None:
    print(f"{line}\n", end="", flush=True)  # One write keeps the lines of the ranks apart.


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
own = torch.zeros(500_000)
state = {"model": model.state_dict(), f"own{rank}": own}
args.output_dir.mkdir(exist_ok=True)
if saves := sorted(args.output_dir.glob("*/.metadata" if args.format == "dcp" else f"*-{rank}.pt")):
    if args.format == "dcp":
        dcp.load(state, checkpoint_id=saves[-1].parent)
    else:
        loaded = torch.load(saves[-1])
        model.load_state_dict(loaded["model"])
        own.copy_(loaded[f"own{rank}"])
report(f"loaded rank={rank} incarnation={os.environ.get('DISTTRAIN_INCARNATION')} step={int(own[0])}")

for step in range(int(own[0]) + 1, args.steps + 1):
    x = torch.randn(16, 8, generator=torch.Generator().manual_seed(2 * step + rank))
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True)).backward()
    optimizer.step()
    own += 1
    time.sleep(0.1 * Path("slow").exists())
    if step % SAVE_STEPS == 0:
        report(f"saving rank={rank} step={step}")
        if args.format == "dcp":
            dcp.save(state, checkpoint_id=args.output_dir / f"{step:06}")
            if rank == 0:
                shutil.rmtree(args.output_dir / f"{step - 2 * SAVE_STEPS:06}", ignore_errors=True)
        else:
            time.sleep(0.4 * rank * Path("slow").exists())  # The ranks of a real job do not write at the same speed.
            torch.save(state, args.output_dir / f"{step * (args.format == 'files'):06}-{rank}.pt")
            (args.output_dir / f"{step - 2 * SAVE_STEPS or -1:06}-{rank}.pt").unlink(missing_ok=True)

digest = hashlib.sha256(b"".join(t.detach().numpy().tobytes() for t in (*model.parameters(), own))).hexdigest()
report(f"final rank={rank} world={dist.get_world_size()} step={args.steps} digest={digest[:16]}")
dist.destroy_process_group()
