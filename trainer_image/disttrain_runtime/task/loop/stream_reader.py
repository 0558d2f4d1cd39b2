"""Reads a stream from a given position, for `Stream`. It does not communicate, so it can run in a loader process.

The global generators are seeded before the samples of each step are read. A stream that shuffles or augments with them
therefore yields the same samples on every rank, and again after a recovery.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Iterator
from copy import deepcopy
from functools import cache
from itertools import islice
from typing import Any

import torch

from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.data.counts import is_behind, read_counts
from disttrain_runtime.recovery.data.digests import digest_contents
from disttrain_runtime.recovery.data.epochs import ignore_outdated_states
from disttrain_runtime.recovery.data.waiting import WrappedStreams
from disttrain_runtime.serialization.structure import flatten_state, unflatten_state
from disttrain_runtime.task import is_split_stream
from disttrain_runtime.task.rng import RngStream, derive_key, reseed

logger = logging.getLogger(__name__)

NO_SAMPLES = 0
"""The digest of a step without samples."""


class StreamSource:
    """Opens a task's stream at the start of a pass, or at a saved state. Create it before anything reads the stream.

    Args:
        data: An iterable, or a function that returns one for (index, count).
        seed: The job's seed.
    """

    def __init__(self, data: Any, seed: int) -> None:
        self._data = data
        self._seed = seed
        self.is_split = is_split_stream(data)
        self._initial_state = None if self.is_split else deepcopy(_get_state(data))

    def open(self, part: int, parts: int, epoch: int, batch: int = 0, state: str = "") -> StreamReader:
        """Return a reader for a pass over one part. With `state`, it continues at this batch of the pass.

        Raises:
            TaskError: The task's function does not return a stream.
        """
        seed = derive_key(self._seed, epoch)
        stream = self._data
        if self.is_split:
            reseed(self._seed, RngStream.BUILD, 0, 0)  # All replicas must agree on a random division of the data.
            stream = self._data(part, parts)
            if not (isinstance(stream, Iterable) or hasattr(stream, "__getitem__")):
                raise TaskError(f"Task: train_data({part}, {parts}) must return an iterable, not {type(stream)}")
        elif self._initial_state is not None:
            stream.load_state_dict(deepcopy(self._initial_state))
        if callable(set_epoch := getattr(stream, "set_epoch", None)):
            set_epoch(epoch)
        if state:
            with ignore_outdated_states(stream):
                stream.load_state_dict(_decode_state(state))
        return StreamReader(stream, seed, part, batch, state)


class StreamReader:
    """One pass over one stream."""

    def __init__(self, stream: Any, seed: int, part: int, batch: int, state: str) -> None:
        self._stream = stream
        self._seed = seed
        self._part = part
        self._batch = batch
        self._initial_state = state
        self._iterator: Iterator[Any] | None = None
        self._has_ended = False
        self._streams = WrappedStreams(stream)

    def read(self, count: int) -> list[Any]:
        """Return the samples of the next step. There are fewer than `count` only at the end of the stream."""
        if self._has_ended:  # Some iterators would start again.
            return []
        samples: list[Any] = []
        if self._iterator is None:
            # A stream may shuffle its files before the first sample. All parts must get the same order, also when
            # they continue from a state.
            reseed(self._seed, RngStream.BUILD, 0, 0)
            self._iterator = _iterate(self._stream)
            samples += islice(self._iterator, min(1, count))
        reseed(self._seed, RngStream.STREAM, self._batch, self._part)
        samples += islice(self._iterator, count - len(samples))
        self._streams.update()
        self._batch = self._batch + 1
        self._has_ended = len(samples) < count
        return samples

    def encode_state(self) -> str:
        """Return the stream's state as JSON, or an empty string if it has none that can be saved."""
        if self._iterator is None:
            return self._initial_state
        if self._streams.is_outdated or (state := _get_state(self._stream)) is None:
            return ""
        try:
            structure, tensors = flatten_state({"state": state})
        except TaskError as error:
            _warn_once(f"the stream's {error}")
            return ""
        values = {name: [str(t.dtype), t.shape, t.flatten().tolist()] for name, t in tensors.get("state", {}).items()}
        return json.dumps([structure.decode(), values])

    def add_counts(self, state: str) -> str:
        """Complete the result of `encode_state` once the following step has been read."""
        return state and json.dumps([*json.loads(state)[:2], read_counts(self._iterator)])

    def has_lost_counts(self) -> bool:
        """Return whether the pass would now end later than before. Call this after the first step from a state."""
        return any(is_behind(read_counts(self._iterator), counts) for counts in json.loads(self._initial_state)[2:])


def _iterate(stream: Any) -> Iterator[Any]:
    yield from stream  # `islice` would call `iter` in each step, which rewinds a stream that is its own iterator.


def _decode_state(text: str) -> Any:
    structure, values, *_ = json.loads(text)
    tensors = {
        name: torch.tensor(numbers, dtype=getattr(torch, dtype.removeprefix("torch."))).reshape(shape)
        for name, (dtype, shape, numbers) in values.items()
    }
    return unflatten_state(structure.encode(), {"state": tensors})["state"]


def _get_state(stream: Any) -> Any:
    if not (hasattr(stream, "state_dict") and hasattr(stream, "load_state_dict")):
        return None
    try:
        return stream.state_dict()
    except (AttributeError, TypeError) as error:  # It needs arguments, or an iteration that has begun.
        _warn_once(f"the stream's state_dict() raised {error!r}.")
        return None


@cache
def _warn_once(problem: str) -> None:
    logger.warning("%s A recovery may have to read the stream from its start.", problem)


def digest_samples(samples: list[Any]) -> int:
    """Return a positive 62-bit hash of the contents of some samples, or `NO_SAMPLES`."""
    return (digest_contents(samples) >> 3) + 1 if samples else NO_SAMPLES
