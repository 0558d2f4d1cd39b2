"""Loss and speed between two reports."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from disttrain_runtime.trainer.data import Batch


class Meter:
    """Adds up on the device, without making the processor wait for it; read only when a report is due."""

    def __init__(self, device: torch.device, clock: Callable[[], float]) -> None:
        self._clock, self._since = clock, clock()
        self._loss = torch.zeros((), dtype=torch.float64, device=device)
        self._own, self._total = 0.0, 0

    def add(self, loss: Tensor, batch: Batch, *, counts: bool = True) -> None:
        """One step: this rank's mean loss counts as often as it has samples (or what the task counts), unless another rank speaks for it."""
        if counts:
            self._loss.add_(loss, alpha=batch.loss_weight)
            self._own += batch.loss_weight
        self._total += batch.share.global_batch_size

    @property
    def sums(self) -> tuple[float, float]:
        """This rank's: of losses, and of what they average over."""
        return float(self._loss), self._own

    @contextmanager
    def paused(self) -> Iterator[None]:
        """What happens inside is not training."""
        began = self._clock()
        yield
        self._since += self._clock() - began

    def read(self, loss: float, counted: float) -> tuple[float | None, float]:
        """From the sums over all ranks: mean loss and samples per second since the last reading."""
        now = self._clock()
        speed = self._total / max(now - self._since, 1e-9)
        self._loss, self._own, self._total, self._since = torch.zeros_like(self._loss), 0.0, 0, now
        return (loss / counted if counted else None), speed
