"""The lengths and speeds with which the scripts train."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Shape:
    """One training call. The times are sleeps, which stand for the device and the disk.

    Attributes:
        save_epochs: The script saves after these epochs, counted from 1. Each save postpones the timed checkpoint, so
            by default the first one comes after more than a minute.
        has_collector: Whether Python's cyclic garbage collector is on.
    """

    epoch_steps: int
    epochs: int = 10
    save_epochs: tuple[int, ...] = (8, 9, 10)
    step_seconds: float = 0
    batch_seconds: float = 0
    save_seconds: float = 0
    has_collector: bool = True


SHAPES = {
    "many-steps": Shape(epoch_steps=500, step_seconds=0.015),
    "slow-steps": Shape(epoch_steps=2, step_seconds=2, batch_seconds=3, save_seconds=2, has_collector=False),
}
FURTHER_CALL = Shape(epoch_steps=2, epochs=1, save_epochs=(1,))
FURTHER_CALLS = 6
"""Each script then trains this many other models, which shows what a finished call leaves behind."""
