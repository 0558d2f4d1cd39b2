"""The paced workload of the goodput benchmark as one module, which every client can train."""

from __future__ import annotations

import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.goodput import workload
from benchmarks.overhead import volume
from benchmarks.recovery.step_log import StepLogWriter

STEPS = int(os.environ["BENCH_STEPS"])
BATCH = 8
"""The samples of one rank in a step."""
FOLDER = Path(workload.FOLDER)
VOLUME = volume.get_volume(FOLDER)
_LOG = StepLogWriter(os.environ["BENCH_STEP_LOG"])


class PacedModel(nn.Module):
    """Sleeps in both passes. The head has real gradients, and the body gets one that follows from the head's bias."""

    def __init__(self) -> None:
        super().__init__()
        self.head, self.body = workload.build_model()

    @property
    def _ddp_params_and_buffers_to_ignore(self) -> list[str]:
        """The body's gradients are equal on all ranks. On CPUs, their exchange would take longer than the step."""
        return [f"body.{index}" for index in range(len(self.body))]

    @_ddp_params_and_buffers_to_ignore.setter
    def _ddp_params_and_buffers_to_ignore(self, names: list[str]) -> None:
        """Keep the list when a `Task` replaces it with the model's non-persistent buffers, of which there are none."""

    def forward(self, inputs: Tensor) -> dict[str, Tensor]:
        """Return the loss for inputs of shape (samples, FEATURES)."""
        workload.wait_for_pass()
        loss = (self.head(inputs) - inputs[:, :1]).square().mean()
        if loss.requires_grad:
            loss.register_hook(self._finish_backward)
        return {"loss": loss}

    def _finish_backward(self, _: Tensor) -> None:
        workload.fill_gradients(self.body, self.head.bias)


def build_data() -> list[dict[str, Tensor]]:
    """Return the samples of one epoch that lasts for the whole job."""
    shape = (STEPS * BATCH * int(os.environ["WORLD_SIZE"]), workload.FEATURES)
    return [{"inputs": row} for row in torch.randn(shape, generator=torch.Generator().manual_seed(0))]


def log_step(step: int, model: PacedModel) -> None:
    """Log a finished step, with the bytes that the volume has taken so far."""
    written = volume.read_written_bytes(FOLDER)
    workload.log_step(_LOG, step, dist.get_rank(), dist.get_world_size(), model.body, written)


def save_weights(model: PacedModel) -> None:
    """Save the result, as a script does after its training."""
    if dist.get_rank() == 0:
        VOLUME.mkdir(exist_ok=True)
        # With a path, torch writes through C's stdio, whose writes `slow_volume.c` does not see.
        with (VOLUME / "weights.pt").open("wb") as file:
            torch.save(model.state_dict(), file)
