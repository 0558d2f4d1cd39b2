"""The position in the training data, and an iterator that continues from it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from disttrain_contract.stall import Phase
from disttrain_runtime.recovery.data.passes import Method, is_stream, unwrap_loader
from disttrain_runtime.recovery.data.recorder import DataRecorder, EpochSource
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng
from disttrain_runtime.torch_compat.data import is_standard_class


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


def resume_epoch(
    session: TrainingSession, recorder: DataRecorder, loader: Any, epoch: int, skip: Callable[[Any, int], Any]
) -> Iterator[Any]:
    """Return a verified iterator over the rest of an epoch. The global generators keep their state. Collective.

    Args:
        session: The session of the call.
        recorder: The recorder, which has loaded the restored record.
        loader: The training data loader.
        epoch: The epoch of that record.
        skip: Returns a loader without its first batches, for a loader that the recorder cannot advance.
    """

    def open_at(first: int) -> Iterator[Any]:
        set_epoch(loader, epoch)
        batches: Iterator[Any] = iter(skip(loader, first) if first else loader)
        return batches

    rng = capture_rng()
    signal_progress = partial(session.status.enter_phase, Phase.STARTING)  # Skipping through a stream may take long.
    signal_progress()
    recorder.watch(loader)
    first = recorder.first_repeated
    methods = _list_methods(loader, skip if first else None, can_verify=recorder.can_verify)
    custom = first, partial(open_at, first)
    source = EpochSource(partial(open_at, 0), methods, custom, on_batch=signal_progress, on_skip=signal_progress)
    resumed = recorder.resume(session.group, loader, source)
    recorder.finish_resume()
    restore_rng(rng)
    session.status.enter_phase(Phase.BETWEEN_STEPS)
    return resumed.iterator


def _list_methods(loader: Any, skip: Callable[[Any, int], Any] | None, *, can_verify: bool) -> list[Method]:
    inner = unwrap_loader(loader)
    # A subclass may not yield one batch for each that its sampler gives, which only a recorded batch can show.
    can_skip = is_standard_class(type(inner)) or (can_verify and not is_stream(loader))
    # The default `skip` reads a stream without showing progress, drops a subclass, and does not restore the workers.
    is_overridden = not str(getattr(skip, "__module__", "")).startswith(("transformers.", "accelerate."))
    is_custom = skip is not None and (is_overridden or not (can_skip or is_stream(loader)))
    # `skip` returns another loader. The next epoch would start this one's workers, and so draw a random number.
    is_custom &= not (can_verify and getattr(inner, "persistent_workers", False))
    return [Method.STATE, Method.READ] + [Method.SKIP] * can_skip + [Method.CUSTOM] * is_custom


def set_epoch(loader: Any, epoch: int) -> None:
    """Tell a loader and its sampler the epoch, as the trainer does."""
    for target in (loader, getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)):
        if target is not None and hasattr(target, "set_epoch"):
            target.set_epoch(epoch)
