"""The position in the training data, and an iterator that continues from it."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torch.utils.data import IterableDataset

from disttrain_contract.stall import Phase
from disttrain_runtime.recovery.data.recorder import (
    MAX_RELOADED_BATCHES,
    DataRecorder,
    ResumeMethod,
    has_random_workers,
)
from disttrain_runtime.recovery.rank_state import capture_rng, restore_rng
from disttrain_runtime.recovery.session import TrainingSession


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
class EpochPosition:
    """The batches of an epoch that each rank has consumed."""

    epoch: int = 0
    batches: int = 0


def convert_position(position: EpochPosition, old: Batching, new: Batching) -> EpochPosition:
    """Return the position after the same samples, rounded down to a whole step so that no sample is left out."""
    batches = position.batches * old.samples_per_batch // new.samples_per_batch
    batches -= batches % new.batches_per_step
    if position.batches >= old.batches_per_epoch:
        batches = new.batches_per_epoch
    return replace(position, batches=batches)


def plan_remaining_training(
    position: EpochPosition, batching: Batching, step: int, max_steps: int, epochs: float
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
    session: TrainingSession, recorder: DataRecorder, loader: Any, epoch: int, skip: Callable[[Any, int], Any]
) -> Iterator[Any]:
    """Return a verified iterator over the rest of an epoch. The global generators keep their state. Collective.

    Args:
        session: The session of the call.
        recorder: The recorder, which has loaded the restored record.
        loader: The training data loader.
        epoch: The epoch of that record.
        skip: Returns a loader without its first batches.
    """

    def open_at(first: int) -> Iterator[Any]:
        set_epoch(loader, epoch)
        batches: Iterator[Any] = iter(skip(loader, first) if first else loader)
        return batches

    rng = capture_rng()
    signal_progress = partial(session.status.enter_phase, Phase.STARTING)  # Skipping through a stream may take long.
    signal_progress()
    recorder.watch(loader)
    first = recorder.count_skippable_batches(reads_ahead=True)
    if first <= MAX_RELOADED_BATCHES and has_random_workers(loader):
        first = 0
    methods = [ResumeMethod(first, partial(open_at, first))]
    if first and getattr(loader, "persistent_workers", False):
        # Starting the workers in the next epoch would draw a number that no undisturbed run draws.
        set_epoch(loader, epoch)
        iter(getattr(loader, "base_dataloader", loader))
    elif first and not is_stream(loader):  # A stream skips its batches by loading them anyway.
        methods.append(ResumeMethod(0, partial(open_at, 0)))
    resumed = recorder.resume(
        session.group, loader, methods, on_batch=signal_progress, is_dispatched=_is_dispatcher(loader)
    )
    recorder.finish_resume()
    restore_rng(rng)
    session.status.enter_phase(Phase.BETWEEN_STEPS)
    return resumed.iterator


def set_epoch(loader: Any, epoch: int) -> None:
    """Tell a loader and its sampler the epoch, as the trainer does."""
    for target in (loader, getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)):
        if target is not None and hasattr(target, "set_epoch"):
            target.set_epoch(epoch)


def _is_dispatcher(loader: object) -> bool:
    """Return whether this is a loader of Accelerate with which rank zero loads the batches of all ranks."""
    # A prepared loader reports the class of the loader that it wraps as its `__class__`.
    return issubclass(type(loader), getattr(sys.modules.get("accelerate.data_loader"), "DataLoaderDispatcher", ()))
