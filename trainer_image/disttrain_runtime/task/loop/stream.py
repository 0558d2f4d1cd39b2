"""Turns a streaming `Task.train_data` into the batches of one rank, and keeps its position across recoveries.

Every replica reads the same stream and keeps its slice of each global batch, so the batches do not depend on the number
of ranks. Alternatively the task splits the stream into one *part* per replica, whose number then cannot change.

The samples of a step follow from the step number, because the stream can be read again. A `StreamPosition` only
shortens that: it holds the stream's own state, from which a few steps are skipped. All ranks have the same position,
and any position before the current step will do.
Each position also has a digest of the samples that follow it, which reveals a state that is not exact and a stream that
has changed or that differs between ranks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils.data import Dataset
from typing_extensions import override

from disttrain_contract.env import RunConfig
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import ALL_REDUCE
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import Batch, BatchDataset, LoadedBatch, load_items, make_batch
from disttrain_runtime.task.loop.stream_reader import NO_SAMPLES, StreamReader, StreamSource, digest_samples
from disttrain_runtime.task.sampler import BatchSlice, slice_batch, split_range
from disttrain_runtime.task.strategies.strategy import Strategy

logger = logging.getLogger(__name__)

POSITION_EVERY_STEPS = 16
"""How often the stream is asked for its state, and ranks compare their samples."""
_REPEATABLE_ADVICE = (
    "Create iterators and random generators with a fixed seed inside __iter__, or use the global generators, which are "
    "seeded for each step"
)


@dataclass(frozen=True, slots=True)
class StreamPosition:
    """Where the stream is before the samples of a step are read.

    Attributes:
        step: The zero-based index of the step.
        epoch: The pass over the stream, counted from 0.
        batch: The number of steps since that pass began.
        digests: For each part, the digest of its samples in this step.
        states: For each part, its state as JSON before the previous step, or an empty string. The first sample after
            `load_state_dict` gets other random numbers than it did originally, so it must be one that is discarded.
    """

    step: int
    epoch: int
    batch: int
    digests: Sequence[int]
    states: Sequence[str]


class _Reading(NamedTuple):
    """The samples that one rank has read for a step. `digest` and `state` are set only where a position needs them."""

    size: int
    digest: int | None
    state: str
    batch: LoadedBatch | None


class Stream:
    """The order in which a run sees a stream. It takes the place of `SampleOrder`.

    Args:
        task: A task whose stream has not been read yet.
        run: The job's configuration.
        enter: Receives the heartbeat phases.

    Raises:
        TaskError: The job's settings do not allow this stream.
    """

    samples = 0
    """Stands for the unknown length in a checkpoint's manifest."""

    def __init__(self, task: Task, run: RunConfig, enter: Callable[[Phase], None]) -> None:
        self.seed = run.seed
        self.batch_size = task.batch_size
        self._enter = enter
        self._source = StreamSource(task.train_data, run.seed)
        self._latest: StreamPosition | None = None
        self._epoch = self._epoch_start = 0
        _check_settings(run, is_split=self._source.is_split)

    def epoch(self, step: int) -> int:
        """Return the pass to which a recent step belongs."""
        return self._epoch - (step < self._epoch_start)

    def position(self, step: int) -> int:
        """Return at most how many samples of the current pass come before `step`."""
        return max(0, step - self._epoch_start) * self.batch_size

    def read_examples(self, count: int) -> list[Any]:
        """Return up to `count` samples from the start of the stream, which are the same on all ranks.

        Raises:
            TaskError: There are none.
        """
        if not (samples := self._source.open(0, 1, 0).read(count)):
            raise _make_empty_error()
        return samples

    def state_dict(self) -> dict[str, Any]:
        """Return the latest position, which is never after the last sync point."""
        return {"positions": [asdict(self._latest)] if self._latest is not None else []}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of `state_dict`."""
        if state["positions"]:
            latest = self._latest = StreamPosition(**state["positions"][-1])
            self._epoch = latest.epoch
            self._epoch_start = latest.step - latest.batch

    def iterate_batches(self, task: Task, strategy: Strategy, steps: range) -> Iterator[Batch]:
        """Yield this rank's batch for each step. Collective.

        Raises:
            TaskError: The stream cannot continue with exactly the samples that have not been trained on.
        """
        if not steps:
            return
        self._check_parts(strategy.dp_info.dp_size)
        read = partial(self._read, task, strategy)
        # Reading the first batch twice refuses now a stream that a recovery could not continue.
        if self._latest is None:
            for _ in read(_START, None, range(1)):
                pass
        expected = self._latest
        assert expected is not None
        if any(expected.states):
            if (yield from read(expected, expected, steps)):
                return
            if strategy.group.is_rank_zero:
                logger.warning(
                    "The stream continues with other samples after load_state_dict, as it does if a shuffle buffer or "
                    "a count of samples is not part of its state. It is read from its start instead."
                )
        pass_start = StreamPosition(expected.step - expected.batch, expected.epoch, 0, (), ())
        if not (yield from read(pass_start, expected, steps)):
            raise TaskError(
                f"Task: train_data yields other samples for step {expected.step + 1} than it did before, so training "
                f"could not resume without repeating or skipping samples. {_REPEATABLE_ADVICE}. If the data has "
                "changed, restore it or start a new job"
            )

    def _check_parts(self, replicas: int) -> None:
        parts = replicas if self._source.is_split else 1
        if self._latest is not None and (saved := len(self._latest.digests)) != parts:
            raise TaskError(
                f"Task: train_data was split into {saved} parts and would now be split into {parts}, so samples would "
                f"be repeated or skipped. Resume with the previous train_data and {saved} data-parallel replicas. A "
                "stream that is not split can resume with any number"
            )
        if parts > self.batch_size:
            raise TaskError(
                f"Task: batch_size is {self.batch_size}, so some of the {parts} parts of train_data would never be "
                "read. Raise batch_size or use fewer workers"
            )

    def _read(
        self, task: Task, strategy: Strategy, start: StreamPosition, expected: StreamPosition | None, steps: range
    ) -> Generator[Batch, None, bool]:
        """Read from `start` and yield the batches of `steps`. Return False, before any, if `expected` is not met."""
        self._enter(Phase.STARTING)  # Skipping samples may take very long.
        part = strategy.dp_info.dp_rank if self._source.is_split else 0
        marked = {steps.start, steps.stop - 1, expected.step if expected is not None else steps.start}
        pending: tuple[StreamPosition, _Reading] | None = None
        for step, reading, total in self._read_passes(task, strategy, start, steps, marked):
            if expected is not None and (step == expected.step or not total):
                is_met = step == expected.step and reading.digest == expected.digests[part]
                if strategy.group.all_reduce_max([not is_met])[0]:
                    return False
                expected = None
            if not total or reading.batch is None:
                continue
            if reading.digest is not None:
                pending = StreamPosition(step, self._epoch, step - self._epoch_start, (), ()), reading
            # Between sync points, replicas must not wait for each other.
            if pending is not None and (step == steps.start or strategy.is_sync_step(step)):
                self._add_position(strategy, *pending, is_first=step == steps.start)
                pending = None
            batch = make_batch(reading.batch, strategy.device)
            yield replace(batch, share=replace(batch.share, global_batch_size=total))
        return True

    def _read_passes(
        self, task: Task, strategy: Strategy, start: StreamPosition, steps: range, marked: set[int]
    ) -> Iterator[tuple[int, _Reading, int]]:
        """Yield each step from `start` on, with this rank's reading and the size of the global batch.

        A size of 0 marks the end of a pass. The same step then follows again, as the first of the next pass.
        """
        is_split = self._source.is_split
        while True:
            self._epoch = start.epoch
            self._epoch_start = start.step - start.batch
            dataset = _StreamDataset(self._source, task, strategy, self.seed, start, steps.start, marked)
            remaining = range(start.step, steps.stop)
            readings = load_items(dataset, remaining, min(1, task.num_loader_workers), strategy.device)
            for step, reading in zip(remaining, readings, strict=True):
                if step < steps.start:
                    self._enter(Phase.STARTING)  # A rank that makes progress is not hung, however far it has to go.
                if is_split and step > steps.start:
                    self._enter(Phase.SYNCHRONIZING)
                total = sum(self._gather_parts(strategy, reading.size)) if is_split else reading.size
                yield step, reading, total
                if not total:
                    break
            else:
                return
            if step == self._epoch_start:
                raise _make_empty_error()
            start = StreamPosition(step, start.epoch + 1, 0, (), ())
            if start.epoch == 1 and task.epochs is None and strategy.group.is_rank_zero:
                logger.warning("train_data ended after %d of %d steps, and is repeated.", step, steps.stop)

    def _gather_parts(self, strategy: Strategy, value: int) -> list[int]:
        """Return one value per part, after checking that the ranks which read the same part agree. Collective."""
        rows = strategy.group.all_gather_ints([strategy.dp_info.dp_rank if self._source.is_split else 0, value])
        values = {row[0]: row[1] for row in rows}
        if any(values[part] != other for part, other in rows):
            raise TaskError(
                "Task: train_data yields different samples on different ranks, but each rank must read the same stream "
                "to take its share of each batch. If the stream splits itself by rank, pass a function that returns "
                f"the part for its arguments (index, count) as train_data. Otherwise: {_REPEATABLE_ADVICE}"
            )
        return [values[part] for part in sorted(values)]

    def _add_position(self, strategy: Strategy, position: StreamPosition, reading: _Reading, *, is_first: bool) -> None:
        """Complete a position with the digests and states of all parts, and keep it. Collective."""
        if not is_first:
            self._enter(Phase.SYNCHRONIZING)
        digests = self._gather_parts(strategy, reading.digest or NO_SAMPLES)
        if not position.step and len(digests) > 1 and len(set(digests)) == 1:
            raise TaskError(
                "Task: all parts of train_data begin with the same samples. Let the function select different samples "
                "for each value of its first argument, or pass the whole stream instead of a function"
            )
        states = _gather_states(strategy, reading.state) if self._source.is_split else [reading.state]
        self._latest = replace(position, digests=digests, states=states)
        self._enter(Phase.LOADING)


_START = StreamPosition(0, 0, 0, (), ())


class _StreamDataset(Dataset[Any]):
    """Reads the samples of consecutive steps of one pass, and collates this rank's share. Its index is the step.

    Args:
        source: The task's stream.
        task: Provides the batch size and the collate function.
        strategy: Provides this rank's place among the replicas.
        seed: The job's seed.
        start: The position of the first step.
        first_step: The samples of earlier steps are only skipped.
        marked: Steps that need a digest and a state, in addition to the regular ones.
    """

    def __init__(
        self,
        source: StreamSource,
        task: Task,
        strategy: Strategy,
        seed: int,
        start: StreamPosition,
        first_step: int,
        marked: set[int],
    ) -> None:
        self._source = source
        self._start = start
        self._first_step = first_step
        self._marked = marked
        self._rank = strategy.dp_info.dp_rank
        self._replicas = strategy.dp_info.dp_size
        self._part, self._parts = (self._rank, self._replicas) if source.is_split else (0, 1)
        first, end = split_range(task.batch_size, self._part, self._parts)
        # A part that has ended stays so until all have. Its state may already belong to the next pass.
        self._count = 0 if start.digests and start.digests[self._part] == NO_SAMPLES else end - first
        self._batches = BatchDataset([], task, seed)
        self._reader: StreamReader | None = None
        self._next_state = start.states[self._part] if start.states else ""
        """The state for the position of the step that is read next."""

    @override
    def __getitem__(self, step: int) -> _Reading:
        state = self._next_state
        if self._reader is None:
            batch = self._start.batch - bool(state)
            self._reader = self._source.open(self._part, self._parts, self._start.epoch, batch, state)
            if state:
                self._reader.read(self._count)
            if state and self._reader.has_lost_counts():
                return _Reading(self._count, None, "", None)  # No position has this digest, so the pass is read again.
        before = self._reader.encode_state() if self._is_marked(step + 1) else ""
        samples = self._reader.read(self._count)
        self._next_state = self._reader.add_counts(before)
        digest = digest_samples(samples) if self._is_marked(step) else None
        has_batch = step >= self._first_step and (samples or self._source.is_split)
        return _Reading(len(samples), digest, state, self._collate(step, samples) if has_batch else None)

    def _is_marked(self, step: int) -> bool:
        return step in self._marked or (step >= self._first_step and step % POSITION_EVERY_STEPS == 0)

    def _collate(self, step: int, samples: list[Any]) -> LoadedBatch:
        indices = tuple(range(len(samples)))
        # A part that has ended repeats a sample as padding, so that its replica takes part in all collectives.
        self._batches.data = samples or self._batches.data or self._source.open(0, 1, 0).read(1)
        if self._source.is_split:
            return self._batches[BatchSlice(step, self._rank, indices or (0,), len(samples), len(samples))]
        return self._batches[slice_batch(indices, step, self._rank, self._replicas)]


def _gather_states(strategy: Strategy, state: str) -> list[str]:
    """Return the state of each part, given this rank's. Collective."""
    group = strategy.group
    data = state.encode()
    rows = group.all_gather_ints([strategy.dp_info.dp_rank, len(data)])
    padded = bytearray(data.ljust(1 + max(length for _, length in rows)))
    gathered = group.all_gather_tensor(torch.frombuffer(padded, dtype=torch.uint8))
    states = {part: bytes(row[:length].tolist()).decode() for (part, length), row in zip(rows, gathered, strict=True)}
    return [states[part] for part in sorted(states)]


def _check_settings(run: RunConfig, *, is_split: bool) -> None:
    if run.strategy.privacy is not None:
        raise TaskError(
            "Task: train_data is a stream, but strategy.privacy draws samples at random from a known number of them. "
            "Use a dataset with len() and [i]"
        )
    if is_split and run.elastic:
        raise TaskError(
            "Task: train_data is split into one part per replica, so a resize would repeat or skip samples. Remove "
            "spec.elastic, or pass the whole stream instead of a function"
        )
    if is_split and (method := run.strategy.synchronization.method) != ALL_REDUCE:
        raise TaskError(
            f"Task: the parts of train_data add up their samples in every step, but with {method} replicas do not wait "
            f"for each other. Use {ALL_REDUCE}, or pass the whole stream instead of a function"
        )


def _make_empty_error() -> TaskError:
    return TaskError(
        "Task: train_data yields no samples. If it did so once, let its __iter__ start from the beginning in every call"
    )
