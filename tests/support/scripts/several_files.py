"""A DDP loop of 20 steps that overwrites a checkpoint of several files every five steps, and can die while it does."""

import argparse
import hashlib
import os
import shutil
import signal
from pathlib import Path

import safetensors.torch
import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("--writer", choices=["path", "rename", "file", "safetensors"], default="path")
parser.add_argument("--kill", nargs="*", default=[], help="STEP:FILE, to be killed once before that write")
parser.add_argument("--no-room", action="store_true", help="pretend that the volume is full")
options = parser.parse_args()
if options.no_room:
    usage = shutil.disk_usage(".")._replace(free=0)
    shutil.disk_usage = lambda _: usage
out = options.output_dir
out.mkdir(exist_ok=True)

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(200, 200))
optimizer = torch.optim.Adam(model.parameters())
step = 0
if (out / "step.txt").exists():
    step = int((out / "step.txt").read_text())
    load = safetensors.torch.load_file if options.writer == "safetensors" else torch.load
    model.load_state_dict(load(out / "model.pt"))
    optimizer.load_state_dict(torch.load(out / f"optimizer-{rank}.pt"))
    torch.load(out / "best.pt")
    dist.barrier()
    print(f"resumed rank={rank} step={step}\n", end="", flush=True)


def save(owner, name, value):
    dist.barrier()  # The files are written one after the other, so that a kill has a known result.
    if rank != owner:
        return
    killed = out.parent / f"killed-{step}-{name}"
    if f"{step}:{name}" in options.kill and not killed.exists():
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if isinstance(value, str):
        (out / name).write_text(value)
    elif options.writer == "safetensors" and name == "model.pt":
        safetensors.torch.save_file(value, out / name)
    elif options.writer == "rename":
        torch.save(value, out / "temporary")
        (out / "temporary").replace(out / name)
    elif options.writer == "file":
        with (out / name).open("wb") as file:
            torch.save(value, file)
    else:
        torch.save(value, out / name)


while step < 20:
    inputs = torch.randn(4, 200, generator=torch.Generator().manual_seed(2 * step + rank))
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
    step += 1
    if step % 5 == 0:
        save(0, "step.txt", str(step))
        save(0, "model.pt", model.state_dict())
        for owner in range(2):
            save(owner, f"optimizer-{owner}.pt", optimizer.state_dict())
        if step == 5:
            save(0, "best.pt", model.state_dict())
        save(0, "samples.pt", inputs)

digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:16]
print(f"final rank={rank} world=2 step={step} digest={digest}\n", end="", flush=True)
dist.barrier()
dist.destroy_process_group()
