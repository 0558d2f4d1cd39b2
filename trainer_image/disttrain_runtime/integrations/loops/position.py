"""`LoopPosition`: where one rank's loops are at a sync point, as snapshots and checkpoints store it. Pure.

```python
for epoch in range(10):  # loops[0]: the cursor has taken 3 items, and the iteration began with these variables.
    for batch in loader:  # loops[1]: the cursor has taken 17 items from one loader.
        noise = next(noises)  # sources.iterators["noises"]: the cursor has taken 217 items.
        train_step(batch, noise)
```

Increase `VERSION` whenever a field of these classes is added, removed or given another meaning.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from disttrain_runtime.checkpoint.framework.calls import LoopEntry
from disttrain_runtime.training_calls.loop_common import files

KIND = "loops"
VERSION = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class LoaderPosition:
    """The passes that one iterator has made over one `DataLoader`.

    Attributes:
        lengths: The number of batches of each earlier pass.
        length: The number of batches that the loader has announced for the current pass, if any.
        record: The result of `DataRecorder.capture` for the current pass.
        start: How many batches of that pass the loader has left out, because the script has loaded its state.
    """

    lengths: list[int]
    length: int | None
    record: bytes
    start: int


@dataclass(frozen=True, slots=True, kw_only=True)
class FeedMark:
    """The position of a thread's loaders after it had called them `calls` times and put `puts` items into a queue."""

    calls: int
    puts: int
    loaders: list[LoaderPosition]


@dataclass(frozen=True, slots=True, kw_only=True)
class FeedPosition:
    """The position of a queue that a thread fills with batches.

    Attributes:
        gets: How many items the main thread has taken.
        digests: The digests of the last item's fields, unless a cursor has taken it.
        calls: How often the thread has called its loaders, or None if a new process would make fewer calls.
        mark: The latest mark that the main thread has passed.
    """

    gets: int
    digests: dict[str, int]
    calls: int | None
    mark: FeedMark | None


@dataclass(frozen=True, slots=True, kw_only=True)
class QueuePosition:
    """The position of a queue that the script reads without an iterator."""

    feed: FeedPosition
    calls_task_done: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CursorPosition:
    """The position of an iterator.

    Attributes:
        count: How many items have been taken.
        number: The last item, if the items count upward.
        stride: The difference between two such items, or 0 if it is unknown.
        counters: The changed attributes of an iterator that consists of integers.
        digests: The digests of the last item's fields, unless it is a number or comes from a loader.
        first_rng: The global generators before the first item, which may create the data.
        last_rng: The global generators before the last item.
        loaders: The loaders behind the iterator, in the order of their first use.
        feed: The queue from which the iterator has last taken a batch of another thread.
        num_feeds: How many such queues it has read.
    """

    count: int
    number: int | None = None
    stride: int = 0
    counters: dict[str, int] = field(default_factory=dict)
    digests: dict[str, int] = field(default_factory=dict)
    first_rng: bytes = b""
    last_rng: bytes = b""
    loaders: list[LoaderPosition] = field(default_factory=list)
    feed: FeedPosition | None = None
    num_feeds: int = 0

    @property
    def num_loaders(self) -> int:
        """From how many loaders the items come. A thread counts as one."""
        return len(self.loaders) + (self.feed is not None)


@dataclass(frozen=True, slots=True, kw_only=True)
class SourcePositions:
    """The positions of the iterators and queues that the loops' bodies read, by an expression such as `data.batches`.

    Attributes:
        iterators: The position of each iterator.
        passes: For each iterator of a `DataLoader`, the path of that loader if it existed before the loop.
        streams: For each iterator without a `DataLoader`, the result of `streams.capture_stream`.
        queues: The position of each queue.
        held: The objects that a new process must keep, because they are or contain these iterators and queues.
    """

    iterators: dict[str, CursorPosition] = field(default_factory=dict)
    passes: dict[str, str | None] = field(default_factory=dict)
    streams: dict[str, bytes] = field(default_factory=dict)
    queues: dict[str, QueuePosition] = field(default_factory=dict)
    held: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True, kw_only=True)
class IterationStart:
    """The state with which an iteration of an outer loop began. The code before its inner loop runs again with it.

    Attributes:
        numbers: The numbers in the variables of the loop's frame.
        rng: The global generators.
        clock: Describes the clock of the process, whose readings may be among the numbers.
        counters: The result of `StateRestorer.pack_counters`, or None if no sync point was expected to follow.
        is_late: Whether `counters` was taken only at a sync point, so that it may differ from the iteration's start.
    """

    numbers: dict[str, Any]
    rng: bytes
    clock: str
    counters: bytes | None = None
    is_late: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenLoopPosition:
    """The position of one loop. A `while` has no cursor, and only a loop around the step loop has a start."""

    name: str
    line: int
    cursor: CursorPosition | None
    start: IterationStart | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputPosition:
    """The folders into which one rank writes.

    Attributes:
        rank: That rank.
        names: The result of `folders.list_names` at the first start.
        links: For each folder that a later start has created, the folder to which it links.
    """

    rank: int
    names: dict[str, str] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopPosition:
    """Everything that a new process needs before it loads the weights, the optimizers and the variables.

    Attributes:
        entry: The settings with which the outermost loop has started.
        loops: The open loops, outermost first.
        rng: The global generators.
        is_inside: Whether the innermost loop has already taken the item of its next iteration.
        is_result: Whether the outermost loop has ended.
        sources: The iterators and queues that are not in the header of a loop.
        functions: The name of the function in each variable that has one.
        calls_per_step: How many calls of optimizers the last step has made.
        layouts: The gradient buckets of each DDP wrapper, or None before the first update.
        schedules: The result of `ShapeInference.capture`.
        initial_values: The result of `initial_values.record_values`.
        models: The names of the models.
        offset: The sum of `EpochRestart.offset` over the whole training, or None if it has never lost its position.
        outputs: The output folders, if the set-up was watched.
    """

    kind: str = KIND
    version: int = VERSION
    entry: LoopEntry
    loops: list[OpenLoopPosition]
    rng: bytes = b""
    is_inside: bool = False
    is_result: bool = False
    sources: SourcePositions = field(default_factory=SourcePositions)
    functions: dict[str, str] = field(default_factory=dict)
    calls_per_step: int = 1
    layouts: list[list[list[int]] | None] | None = None
    schedules: dict[str, str] = field(default_factory=dict)
    initial_values: bytes = b""
    models: list[str] = field(default_factory=list)
    offset: int | None = None
    outputs: OutputPosition | None = None

    @staticmethod
    def decode(data: bytes, own: LoopEntry) -> LoopPosition:
        """Invert `files.encode_position`, for a comparison with the entry of this process.

        Raises:
            ForeignCheckpointError: The position has another kind.
            StateVersionError: The position has another version.
        """
        return files.build_position(LoopPosition, data, own, kind=KIND, version=VERSION)
