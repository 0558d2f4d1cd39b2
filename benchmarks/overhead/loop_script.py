"""Trains the paced model in a plain DDP loop, optionally with periodic calls of `async_save`."""

from __future__ import annotations

import os

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.goodput.workload import build_optimizer
from benchmarks.overhead.model import BATCH, VOLUME, PacedModel, build_data, log_step, save_weights

SAVE_STEPS = int(os.environ.get("BENCH_SAVE_STEPS", "0"))


class AsyncSaver:
    """Calls `torch.distributed.checkpoint.async_save` with its defaults, for one checkpoint at a time."""

    def __init__(self) -> None:
        from torch.distributed.checkpoint import async_save  # A job that never saves must not pay for this import.

        self._async_save = async_save
        self._group = dist.new_group()  # The collectives of its thread must not mix with those of DDP.
        self._pending = None

    def save(self, step: int, model: PacedModel, optimizer: Optimizer) -> None:
        """Start a save. Collective."""
        if self._pending is not None:
            self._pending.result()
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
        self._pending = self._async_save(state, checkpoint_id=VOLUME / f"step-{step}", process_group=self._group)


def main() -> None:
    """Train, and save the weights."""
    dist.init_process_group("gloo")
    model = PacedModel()
    wrapper = DistributedDataParallel(model)
    optimizer = build_optimizer(model.parameters())
    data = build_data()
    if SAVE_STEPS:
        saver = AsyncSaver()
    for step, batch in enumerate(DataLoader(data, BATCH, sampler=DistributedSampler(data)), 1):
        wrapper(**batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        log_step(step, model)
        if SAVE_STEPS and step % SAVE_STEPS == 0:
            saver.save(step, model, optimizer)
    save_weights(model)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
