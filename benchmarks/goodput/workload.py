"""The paced model that all systems train. Imports nothing of disttrain, so that it works in torchft's environment.

The passes are sleeps, as they are for a host that waits for a GPU. Only a small head has real gradients. The optimizer
rewrites all other weights and their momentum in each step, with one gradient that follows from the head's.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Iterable
from functools import cache
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.recovery.step_log import StepLogWriter

PASS_SECONDS = float(os.environ["BENCH_PASS_SECONDS"])
FOLDER = os.environ["BENCH_FOLDER"]
TENSORS = max(1, int(os.environ["BENCH_MEGABYTES"]) // 8)
SAMPLED_ELEMENTS = 64
ELEMENTS = SAMPLED_ELEMENTS if os.environ.get("BENCH_ONLY_SAMPLE") else 1_000_000
"""The update is elementwise, so a job with only the sampled elements of each tensor has the same digests."""
FEATURES = 64
DIGEST_STEPS = 10


def build_model() -> tuple[nn.Linear, nn.ParameterList]:
    """Return the head and the other weights."""
    torch.manual_seed(0)
    return nn.Linear(FEATURES, 1), nn.ParameterList(torch.full((ELEMENTS,), i / 1000) for i in range(TENSORS))


def build_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.SGD:
    """Return the optimizer, whose arithmetic is timed in `updates.log` to show the speed of the machine."""
    _time_updates()
    return torch.optim.SGD(parameters, 1e-3, momentum=0.9)


@cache
def _time_updates() -> None:
    module: Any = import_module("torch.optim.sgd")
    update = module.sgd

    # Timing `step` instead would include the hooks and the waits of the system that is measured.
    def time_update(*args: Any, **kwargs: Any) -> None:
        start = time.monotonic()
        update(*args, **kwargs)
        os.write(log, f"{time.monotonic() - start:.5f}\n".encode())

    log = os.open(f"{FOLDER}/updates.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    module.sgd = time_update


def wait_for_pass() -> None:
    """Sleep for as long as the GPU would need for a forward or a backward pass."""
    time.sleep(PASS_SECONDS)


def compute_loss(head: nn.Module, body: nn.ParameterList, step: int, rank: int) -> Tensor:
    """Run the forward pass on a batch that depends only on the step and the rank."""
    wait_for_pass()
    inputs = torch.randn(8, FEATURES, generator=torch.Generator().manual_seed(2 * step + rank))
    return nn.functional.mse_loss(head(inputs), body[step % TENSORS].detach()[0].expand(8, 1))


def fill_gradients(body: nn.ParameterList, value: Tensor) -> None:
    """Finish the backward pass. All gradients get the one element of `value`, which must be equal on all ranks."""
    wait_for_pass()
    gradient = torch.full((ELEMENTS,), value.item())
    for parameter in body:
        parameter.grad = gradient


def log_step(log: StepLogWriter, step: int, rank: int, world_size: int, body: nn.ParameterList, count: int = 0) -> None:
    """Log a finished step with any count, and at times with a digest of evenly spaced elements of each tensor."""
    digest = ""
    if step % DIGEST_STEPS == 0:
        sample = torch.cat([parameter.detach()[:: ELEMENTS // SAMPLED_ELEMENTS] for parameter in body])
        digest = hashlib.sha256(sample.numpy().tobytes()).hexdigest()[:16]
    log.write(step, rank, world_size, digest, [count])
