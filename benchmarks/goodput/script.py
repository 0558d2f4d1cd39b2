"""The paced DDP loop that torchrun and disttrain run. Imports nothing of disttrain, under which it never saves."""

from __future__ import annotations

import os
from pathlib import Path

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.goodput import workload
from benchmarks.goodput.checkpoint import OverlappedCheckpoint
from benchmarks.recovery.step_log import StepLogWriter

SAVE_STEPS = int(os.environ.get("BENCH_SAVE_STEPS", "0"))


def main() -> None:
    """Train until the process is killed."""
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    log = StepLogWriter(os.environ["BENCH_STEP_LOG"])
    head, body = workload.build_model()
    model = DistributedDataParallel(head)
    optimizer = workload.build_optimizer([*head.parameters(), *body])
    checkpoint = None
    if SAVE_STEPS:
        checkpoint = OverlappedCheckpoint(Path(workload.FOLDER), optimizer, has_idle_cores=workload.PASS_SECONDS > 0)
    first_step = checkpoint.load() + 1 if checkpoint else 1
    for step in range(first_step, 10**6):
        workload.compute_loss(model, body, step, rank).backward()
        workload.fill_gradients(body, head.bias.grad)
        optimizer.step()
        optimizer.zero_grad()
        workload.log_step(log, step, rank, dist.get_world_size(), body)
        if checkpoint and rank == 0 and step - checkpoint.step >= SAVE_STEPS:
            checkpoint.start_save(step)


if __name__ == "__main__":
    main()
