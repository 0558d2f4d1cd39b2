"""The torchrun training script: DDP with periodic checkpoints, resuming from the latest one."""

from __future__ import annotations

import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.recovery import workload


def main() -> None:
    """Train until the process is killed."""
    settings = workload.settings()
    file = Path(settings["folder"]) / "checkpoint.pt"
    every = int(settings["every_steps"])
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    world_size = dist.get_world_size()
    data = workload.Samples()
    recorder = workload.StepRecorder(settings["step_log"], int(settings["digest_every"]))
    model = workload.model(int(settings["megabytes"]))
    ddp_model = DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = workload.RecordingSGD(model.parameters(), recorder)
    if file.exists():
        checkpoint = torch.load(file, map_location="cpu", weights_only=True, mmap=True)
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
    while True:
        inputs, targets = workload.batch(data, optimizer.finished, rank, world_size)
        optimizer.zero_grad()
        torch.autograd.backward(recorder.loss(ddp_model(inputs), targets))
        optimizer.step()
        if rank == 0 and optimizer.finished % every == 0:
            save(file, {"model": model.state_dict(), "optimizer": optimizer.state_dict()})


def save(file: Path, state: dict[str, object]) -> None:
    """Save atomically. Like most scripts, the recovery benchmarks skip fsync, which favors the baseline."""
    temporary = file.with_suffix(f".{os.getpid()}")
    torch.save(state, temporary)
    temporary.replace(file)


if __name__ == "__main__":
    main()
