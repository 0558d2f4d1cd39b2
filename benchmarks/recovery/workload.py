"""The model, data and optimizer that every system trains, instrumented to write the step log.

The module does not import disttrain at the top level, so that it also works in torchft's environment.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import SGD
from typing_extensions import override

from benchmarks.recovery.step_log import StepLogWriter

SAMPLES, BATCH = 960, 24
"""Dataset size and global batch size. An epoch has 40 steps, so every run crosses an epoch boundary."""
STEPS_PER_EPOCH = SAMPLES // BATCH
FEATURES = 64
CLASSES = 10
LAYERS = 4
LEARNING_RATE = 1e-3

RankGetter = Callable[[], tuple[int, int]]
"""Returns the rank and the world size."""


def model(megabytes: int) -> nn.Module:
    """Build an MLP whose parameters and momentum total about `megabytes`."""
    width = int((megabytes * 1e6 / 2 / 4 / LAYERS) ** 0.5)
    torch.manual_seed(0)
    inner = [m for _ in range(LAYERS) for m in (nn.Linear(width, width), nn.ReLU())]
    return nn.Sequential(nn.Linear(FEATURES, width), nn.ReLU(), *inner, nn.Linear(width, CLASSES))


class Samples(torch.utils.data.Dataset[tuple[Tensor, tuple[int, int]]]):
    """Random samples whose target is (label, sample index)."""

    def __init__(self) -> None:
        generator = torch.Generator().manual_seed(1)
        self.inputs = torch.randn(SAMPLES, FEATURES, generator=generator)
        self.labels = torch.randint(CLASSES, (SAMPLES,), generator=generator).tolist()

    def __len__(self) -> int:
        return SAMPLES

    @override
    def __getitem__(self, i: int) -> tuple[Tensor, tuple[int, int]]:
        return self.inputs[i], (self.labels[i], i)


class StepRecorder:
    """Captures the sample indices of each step through the loss function and writes them to the step log."""

    def __init__(self, step_log: str, digest_every: int, get_rank: RankGetter | None = None) -> None:
        self._writer = StepLogWriter(step_log)
        self._every = digest_every
        self._get_rank = get_rank or (lambda: (dist.get_rank(), dist.get_world_size()))
        self._samples: list[int] = []

    def loss(self, outputs: Tensor, targets: Any) -> Tensor:
        """Return the mean cross-entropy and remember the sample indices."""
        labels, ids = targets
        self._samples = ids.tolist()
        return nn.functional.cross_entropy(outputs, labels)

    def log_step(self, step: int, parameters: Iterable[Tensor]) -> None:
        """Log a finished step, with a parameter digest every `digest_every` steps."""
        rank, world_size = self._get_rank()
        digest = _digest(parameters) if step % self._every == 0 else ""
        self._writer.write(step, rank, world_size, digest, self._samples)


class RecordingSGD(SGD):
    """SGD with momentum that counts its steps in its state and logs each one."""

    def __init__(self, parameters: Iterable[nn.Parameter], recorder: StepRecorder) -> None:
        super().__init__(parameters, lr=LEARNING_RATE, momentum=0.9)
        self.param_groups[0]["finished"] = 0
        self._recorder = recorder

    @property
    def finished(self) -> int:
        """The number of steps in the state, including restored ones."""
        return int(self.param_groups[0]["finished"])

    @override
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Update the parameters and log the step."""
        super().step(closure)
        self.param_groups[0]["finished"] += 1
        self._recorder.log_step(self.finished, self.param_groups[0]["params"])


def batch(data: Samples, step: int, rank: int, world_size: int) -> tuple[Tensor, tuple[Tensor, Tensor]]:
    """Return a rank's slice of the batch for a zero-based step, for the systems that have no sampler."""
    epoch, index = divmod(step, STEPS_PER_EPOCH)
    order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(epoch))
    ids = order[index * BATCH : (index + 1) * BATCH].chunk(world_size)[rank]
    labels = torch.tensor([data.labels[i] for i in ids.tolist()])
    return data.inputs[ids], (labels, ids)


def build(megabytes: int, steps: int, step_log: str, digest_every: int) -> Any:
    """Build the task. This is the entrypoint of the DistTrainJob."""
    from disttrain_runtime import Task, ignore_state

    recorder = StepRecorder(step_log, digest_every)
    ignore_state(recorder)
    return Task(
        model=model(megabytes), train_data=Samples(), loss=recorder.loss, batch_size=BATCH, steps=steps,
        optimizer=lambda parameters: RecordingSGD(parameters, recorder),
    )  # fmt: skip


def settings() -> dict[str, str]:
    """Return the BENCH_* environment variables, with lowercase names and without the prefix."""
    return {k.removeprefix("BENCH_").lower(): v for k, v in os.environ.items() if k.startswith("BENCH_")}


def _digest(tensors: Iterable[Tensor]) -> str:
    digest = hashlib.sha256()
    for tensor in tensors:
        digest.update(tensor.detach().numpy())  # type: ignore[arg-type]  # arrays have the buffer interface
    return digest.hexdigest()[:16]
