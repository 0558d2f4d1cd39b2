"""A DDP loop with 400 MB of weights and moments, which saves every 50 steps and resumes by itself.

python loop_script.py FOLDER
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

SAVE_STEPS = 50
WIDTH = 2048


def main() -> None:
    """Train until the process is killed."""
    folder = Path(sys.argv[1])
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = nn.Sequential(*(layer for _ in range(8) for layer in (nn.Linear(WIDTH, WIDTH), nn.GELU())))
    wrapper = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    start = 0
    if (folder / "state.pt").exists():
        saved = torch.load(folder / "state.pt", mmap=True)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        start = saved["step"]
    for step in range(start + 1, 100_000):
        inputs = torch.randn(32, WIDTH, generator=torch.Generator().manual_seed(2 * step + rank))
        optimizer.zero_grad()
        (wrapper(inputs) - inputs).square().mean().backward()
        optimizer.step()
        with (folder / "steps.txt").open("a") as log:
            log.write(f"{step} {rank} {os.getpid()} {time.monotonic()}\n")
        if step % SAVE_STEPS == 0 and rank == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, folder / "new")
            (folder / "new").replace(folder / "state.pt")


if __name__ == "__main__":
    main()
