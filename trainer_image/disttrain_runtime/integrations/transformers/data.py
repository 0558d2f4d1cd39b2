"""The position in the training data, and an iterator that continues from it.

Loading may draw from the global generators, as a masking collator does, and Accelerate's loaders read one batch ahead.
The batch that follows the position was therefore loaded during the last completed step. To get the same batch again,
that step's loading is repeated with the generators in the state that they had then.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

from torch.utils.data import IterableDataset

from disttrain_runtime.recovery.rank_state import capture_rng, restore_rng

MAX_RELOADED_BATCHES = 1000
"""The most batches that are loaded again only to bring the generators of loader workers to their earlier state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Batching:
    """How the data is divided."""

    samples_per_batch: int
    """The samples in one forward pass of all ranks."""
    batches_per_step: int
    batches_per_epoch: int

    @property
    def steps_per_epoch(self) -> int:
        """The number of optimizer steps in an epoch, of which the last may have fewer batches."""
        return max(1, math.ceil(self.batches_per_epoch / self.batches_per_step))


@dataclass(frozen=True, slots=True, kw_only=True)
class DataPosition:
    """The batches of an epoch that each rank has consumed."""

    epoch: int = 0
    batches: int = 0
    batches_before_step: int = 0
    """How many of them were consumed before the last step."""


def convert_position(position: DataPosition, old: Batching, new: Batching) -> DataPosition:
    """Return the position after the same samples, rounded down to a whole step so that no sample is left out."""
    batches = position.batches * old.samples_per_batch // new.samples_per_batch
    batches -= batches % new.batches_per_step
    if position.batches >= old.batches_per_epoch:
        batches = new.batches_per_epoch
    return replace(position, batches=batches, batches_before_step=batches)


def plan_remaining_training(
    position: DataPosition, batching: Batching, step: int, max_steps: int, epochs: float
) -> tuple[int, int]:
    """Return the total steps and epochs of a run whose earlier steps had another size.

    Args:
        position: The position in terms of `batching`.
        batching: How the data is divided from now on.
        step: The number of completed steps.
        max_steps: The script's limit on steps. If it is not positive, `epochs` applies.
        epochs: The script's limit on epochs.
    """
    steps_per_epoch = batching.steps_per_epoch
    done = position.epoch * steps_per_epoch + math.ceil(position.batches / batching.batches_per_step)
    if max_steps > 0:
        return max_steps, max(position.epoch + 1, math.ceil((done + max_steps - step) / steps_per_epoch))
    return step + max(0, math.ceil(epochs * steps_per_epoch) - done), math.ceil(epochs)


def is_stream(loader: Any) -> bool:
    """Return whether batches can be skipped only by loading them."""
    return isinstance(getattr(loader, "dataset", None), IterableDataset)


def resume_epoch(
    loader: Any, position: DataPosition, epoch_rng: bytes, step_rng: bytes, skip: Callable[[Any, int], Any]
) -> Iterator[Any]:
    """Return an iterator over the batches after `position`. This changes the global generators. Collective.

    Args:
        loader: The training data loader.
        position: Where to continue.
        epoch_rng: The state of the generators at the start of the epoch.
        step_rng: Their state when the last step began to load its batches.
        skip: Returns a loader without its first batches.
    """
    _set_epoch(loader, position.epoch)
    skipped = max(0, position.batches_before_step - 1)
    if skipped <= MAX_RELOADED_BATCHES and _has_random_workers(loader):
        skipped = 0
    if skipped:
        start_persistent_workers(loader)
    restore_rng(epoch_rng)
    iterator: Iterator[Any] = iter(skip(loader, skipped) if skipped else loader)
    if position.batches_before_step:
        deque(islice(iterator, position.batches_before_step - skipped), maxlen=0)
        restore_rng(step_rng)
    deque(islice(iterator, position.batches - position.batches_before_step), maxlen=0)
    return iterator


def start_persistent_workers(loader: Any) -> None:
    """Start the workers now, because doing so in the next epoch would draw a number that no undisturbed run draws."""
    if getattr(loader, "persistent_workers", False):
        iter(getattr(loader, "base_dataloader", loader))


def _set_epoch(loader: Any, epoch: int) -> None:
    for target in (loader, getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)):
        if target is not None and hasattr(target, "set_epoch"):
            target.set_epoch(epoch)


def _has_random_workers(loader: Any) -> bool:
    """Return whether the loader has workers, and loading a sample draws from a global generator."""
    if not getattr(loader, "num_workers", 0) or is_stream(loader):
        return False
    before = capture_rng()
    with suppress(Exception):  # Some data sets can be read only in a worker.
        loader.collate_fn([loader.dataset[0]])
    return capture_rng() != before
