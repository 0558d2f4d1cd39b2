"""Trains the workload in a plain loop."""

import os

import numpy
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.detection.models import BATCH, SAMPLES
from benchmarks.detection.workload import Workload


def main() -> None:
    """Train."""
    model = workload = Workload()
    optimizer, scheduler = workload.parts.optimizer, workload.parts.scheduler
    if workload.trial.ranks > 1:
        dist.init_process_group("gloo")
        model = DistributedDataParallel(workload)
    generator = numpy.random.default_rng(int(os.environ["RANK"]))
    for _ in range(workload.trial.steps):
        model(torch.from_numpy(generator.integers(SAMPLES, size=BATCH)))["loss"].backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
