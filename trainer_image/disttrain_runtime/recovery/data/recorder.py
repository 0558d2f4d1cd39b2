"""`DataRecorder` records how a rank has loaded its latest batches, and loads them again after a recovery.

The batch that follows a failure has never been seen, so it cannot be verified. The loader is therefore returned to a
position just before the last completed step, and must yield that step's batches again. Loading may draw random numbers,
and a loader may read one batch ahead, so the last two loads are repeated with the state that they had.

A client calls `start_epoch`, puts `begin_load` and `end_load` around its loading, and keeps the result of `capture`
with each sync point and checkpoint. After a recovery it calls `load`, `resume` and `finish_resume`.
"""

from __future__ import annotations

import copy
import json
import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from disttrain_contract.compat import IntEnum
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.rank.checks import Check, RecoveryChecks
from disttrain_runtime.recovery.data.attributes import LoaderAttributes, Values
from disttrain_runtime.recovery.data.digests import BatchDigests
from disttrain_runtime.recovery.rank_state import capture_rng, join_parts, restore_rng, split_parts
from disttrain_runtime.serialization.digests import summarize_names

logger = logging.getLogger(__name__)

MAX_RELOADED_BATCHES = 1000
"""The most batches that are loaded again only to reproduce random augmentation."""
MAX_REPLAYED_BATCHES = 20_000
"""The most batches that are loaded again because a faster method has reached a wrong position."""
_PROBE_SECONDS = 30
_NO_RECORD = "the data position (there is no earlier batch to compare with)"


class Match(IntEnum):
    """How a batch that was loaded again compares with the original, from best to worst."""

    EQUAL = 0
    UNKNOWN = 1
    SAME_SAMPLES = 2
    """A field that identifies the samples is equal, so the others differ by random augmentation."""
    DIFFERENT = 3


def compare_batches(recorded: Mapping[str, int], live: Mapping[str, int], others: Sequence[Mapping[str, int]]) -> Match:
    """Compare the digests of a batch's fields. A field that is the same in one of `others` identifies no samples."""
    if not recorded:
        return Match.UNKNOWN
    equal = [name for name, digest in recorded.items() if live.get(name) == digest]
    if len(equal) == len(recorded):
        return Match.EQUAL
    is_identified = others and any(all(other.get(name) != recorded[name] for other in others) for name in equal)
    return Match.SAME_SAMPLES if is_identified else Match.DIFFERENT


@dataclass(frozen=True, slots=True)
class ResumeMethod:
    """A way to iterate over the current epoch: `open` returns an iterator whose next batch has the index `first`."""

    first: int
    open: Callable[[], Iterator[Any]]


@dataclass(frozen=True, slots=True)
class Resumed:
    """An iterator at the restored position, the last two batches that it has yielded, and where it began."""

    iterator: Iterator[Any]
    batches: list[Any]
    first: int = 0
    match: Match = Match.UNKNOWN


@dataclass(slots=True)
class _Load:
    """The index of the first of some batches, the state before they were loaded, and the digests of the last."""

    first: int = 0
    rng: bytes = b""
    values: Values = field(default_factory=dict)
    digests: dict[str, int] = field(default_factory=dict)
    unread: BatchDigests | None = None

    def read_digests(self) -> dict[str, int]:
        if self.unread is not None:
            self.digests = self.unread.read()
            self.unread = None
        return self.digests


class DataRecorder:
    """The data position of one rank. It lives through all process groups of a training call.

    Args:
        checks: Receives the outcomes.
        excluded: Objects that a loader may refer to, and whose state is restored by other means.

    Attributes:
        batches: How many batches of the current epoch have been loaded.
    """

    def __init__(self, checks: RecoveryChecks, *, excluded: Sequence[object] = ()) -> None:
        self._checks = checks
        self._attributes = LoaderAttributes(excluded)
        self.batches = 0
        self._loader: object = None
        self._start = _Load()
        self._next = _Load()
        self._loads: list[_Load] = []
        """The first load of the epoch and the last two."""
        self._values: Values = {}
        """The attributes at the latest `capture`."""
        self._shortest_epoch = 0
        self._missing_steps = ""
        self._doubtful_steps = ""
        self._is_live = False
        """Whether the loader is in the recorded state, which it is not between `load` and `finish_resume`."""
        self._has_iterated = False

    # Recording

    def watch(self, loader: object) -> None:
        """Note the initial state of a loader. Call this if something uses it before `start_epoch` or `resume`."""
        self._loader = loader
        self._attributes.find(loader)

    def release(self) -> None:
        """Drop the references to the loader until its next epoch, and keep what is known about it."""
        self._loader = None
        self._attributes.release()

    def fork(self) -> DataRecorder:
        """Return a recorder for a further pass over the loader, which may overlap with the current one."""
        other = copy.copy(self)
        other._attributes = copy.copy(self._attributes)
        return other

    def start_epoch(self, loader: object, batches: int = 0) -> None:
        """Record the state from which an epoch starts. Call this just before `iter(loader)`.

        Args:
            loader: The loader, or a list of loaders.
            batches: How many batches the framework skips by itself.
        """
        self.watch(loader)
        if not self._is_live and self._checks.has_restored:
            self._checks.add_unchecked(_NO_RECORD)
        elif not self._is_live:  # A failure may have interrupted the first step.
            self._attributes.restore_epoch_start({})
        self._attributes.start_epoch()
        self._start = _Load(rng=capture_rng())
        self._loads = []
        self.batches = batches
        self._is_live = True
        self._has_iterated = True

    def begin_load(self) -> None:
        """Record the state before one or more batches are loaded."""
        self._next = _Load(self.batches, capture_rng(), self._attributes.capture())

    def end_load(self, batch: Any) -> None:
        """Record the batch that was loaded since `begin_load`. This does not wait for the device."""
        self._add_load(BatchDigests(batch), 1)

    def _add_load(self, digests: BatchDigests, count: int) -> None:
        if not self._loads:  # Some objects are created with the first batch.
            self._attributes.find(self._loader)
        self._attributes.find_positions(self._next.values)
        self._next.unread = digests
        self._loads = [*self._loads[:1], *self._loads[1:][-1:], self._next]
        self.batches += count

    @contextmanager
    def record_load(self, iterator: Iterator[Any]) -> Iterator[Iterator[Any]]:
        """Record the batches that the block takes from the yielded iterator as one load, before it can change them."""
        digests: list[BatchDigests] = []

        def add_digests(batch: Any) -> Any:
            digests.append(BatchDigests(batch))
            return batch

        self.begin_load()
        yield map(add_digests, iterator)
        if digests:
            self._add_load(digests[-1], len(digests))

    def capture(self) -> bytes:
        """Return the record, for `load` in any process. It holds no pickle."""
        if self._is_live:
            self._values = self._attributes.capture()
            self._start.values = self._attributes.get_epoch_start()
        parts: dict[bytes, int] = {}  # Most generators are the same in several loads, and are stored once.

        def add(part: bytes) -> int:
            return parts.setdefault(part, len(parts))

        rows = []
        for load in (self._start, _Load(values=self._values), *self._loads):
            numbers = {path: value for path, value in load.values.items() if not isinstance(value, str)}
            generators = {path: add(value.encode()) for path, value in load.values.items() if isinstance(value, str)}
            rows.append([load.first, list(map(add, split_parts(load.rng))), numbers, generators, load.read_digests()])
        header = [self.batches, self._shortest_epoch, self._missing_steps, self._doubtful_steps, rows]
        return join_parts(json.dumps(header).encode(), *parts)

    # Resuming

    def load(self, record: bytes) -> None:
        """Take over the result of `capture`, or the initial state if `record` is empty. The loader is not touched."""
        header, *parts = split_parts(record) or [b'[0, 0, "", "", []]']
        self.batches, self._shortest_epoch, self._missing_steps, self._doubtful_steps, rows = json.loads(header)
        loads = []
        for first, rng, numbers, generators, digests in rows:
            values = numbers | {path: parts[index].decode() for path, index in generators.items()}
            loads.append(_Load(first, join_parts(*(parts[index] for index in rng)), values, digests))
        self._start, latest, *self._loads = loads or [_Load(), _Load()]
        self._values = latest.values
        self._is_live = False

    def move_to(self, batches: int) -> None:
        """Let `resume` go to a position to which the recorded batches do not apply, as after a resize."""
        self.batches = batches
        self._loads = []
        self._values = {}
        self._shortest_epoch = 0

    def count_skippable_batches(self, *, reads_ahead: bool) -> int:
        """Return how many batches a `ResumeMethod` may leave out, given whether its iterator reads one batch ahead."""
        repeated = self._loads[-2:] if reads_ahead else self._loads[-1:]
        return max(0, (repeated[0].first if repeated else self.batches) - reads_ahead)

    def resume(
        self,
        group: Group,
        loader: object,
        methods: Sequence[ResumeMethod],
        *,
        on_batch: Callable[[], None] = lambda: None,
        is_dispatched: bool = False,
        has_worker_states: bool = False,
    ) -> Resumed:
        """Return the loader to the recorded position, and verify it. This changes the global generators. Collective.

        Args:
            group: All ranks take the same method, because loaders may communicate.
            loader: What is passed to `start_epoch`.
            methods: The method to try first, and optionally another one for the case that its batches differ.
            on_batch: Runs after each batch, to show that the rank is not hung.
            is_dispatched: Whether rank zero loads the batches of all ranks.
            has_worker_states: Whether the caller has restored the generators of the loader's workers.

        Raises:
            RecoveryError: The position is wrong only in processes that have used their loader, so a restart may help.
        """
        self._loader = loader
        rows = group.all_gather_ints([self._has_iterated, len(methods), self.batches - methods[-1].first])
        has_iterated, num_methods, costs = zip(*rows, strict=True)
        self._has_iterated = True
        resumed, matches = self._try_method(group, methods[0], on_batch)
        worst = max(matches)
        limit = MAX_REPLAYED_BATCHES if worst is Match.DIFFERENT else MAX_RELOADED_BATCHES
        if worst > Match.UNKNOWN and min(num_methods) > 1 and max(costs) <= limit:
            if group.is_rank_zero:
                logger.info("the data loader yields other batches than before, so %d are loaded again", max(costs))
            del resumed  # This ends its workers.
            resumed, matches = self._try_method(group, methods[1], on_batch)
            if max(matches) > worst or max(matches) is Match.DIFFERENT:
                del resumed
                resumed, matches = self._try_method(group, methods[0], on_batch)
        wrong = [rank for rank, match in enumerate(matches) if match is Match.DIFFERENT]
        if wrong and all(has_iterated[0 if is_dispatched else rank] for rank in wrong):
            raise RecoveryError(
                f"the data loader of rank {wrong[0]} does not yield batch {self.batches} of the epoch again, so the "
                "ranks restart with new loaders"
            )
        self._report_position(matches[group.rank], self._digest_last_load(resumed))
        if matches[group.rank] is Match.EQUAL and not has_worker_states:
            # One batch may be equal by chance, although the workers have not drawn the same numbers as before.
            for part in loader if isinstance(loader, list) else [loader]:
                if (resumed.first or getattr(part, "persistent_workers", False)) and has_random_workers(part):
                    self._checks.add_unchecked("the random state of the data loader's workers")
        return resumed

    def resume_in_place(self, loader: object, iterator: Iterator[Any], live: DataRecorder) -> Resumed:
        """Verify an iterator that the program itself has advanced to the position, given its recorder."""
        self.watch(loader)
        *others, recorded = [load.digests for load in self._loads] or [{}]
        match = compare_batches(recorded, live._loads[-1].read_digests() if live._loads else {}, others)
        self._report_position(match, recorded)  # The batch is not trained on again, so its augmentation may differ.
        return Resumed(iterator, [], self.batches, match)

    def _try_method(
        self, group: Group, method: ResumeMethod, on_batch: Callable[[], None]
    ) -> tuple[Resumed, list[Match]]:
        self._attributes.find(self._loader)
        self._attributes.restore_epoch_start(self._start.values)
        if self._start.rng:
            restore_rng(self._start.rng)
        iterator = method.open()
        loads = {load.first: load for load in self._loads}
        batches: deque[Any] = deque(maxlen=2)
        is_complete = True
        for index in range(method.first, self.batches):
            if (load := loads.get(index)) is not None:
                self._attributes.restore(load.values)
                if load.rng:
                    restore_rng(load.rng)
            try:
                batches.append(next(iterator))
            except StopIteration:
                is_complete = False
                break
            on_batch()
            if index == method.first:
                self._attributes.find(self._loader)
        resumed = Resumed(iterator, list(batches), method.first)
        *others, recorded = [load.digests for load in self._loads] or [{}]
        match = compare_batches(recorded, self._digest_last_load(resumed) if is_complete else {}, others)
        return replace(resumed, match=match), [Match(value) for value in group.all_gather_int(match)]

    def _digest_last_load(self, resumed: Resumed) -> dict[str, int]:
        return BatchDigests(resumed.batches[-1]).read() if resumed.batches else {}

    def _report_position(self, match: Match, live: Mapping[str, int]) -> None:
        if match is Match.UNKNOWN:
            self._checks.add_unchecked(_NO_RECORD)
        elif match is Match.DIFFERENT:
            self._checks.add_not_restored(
                f"the data position or the random augmentation (batch {self.batches} of the epoch differs when it is "
                "loaded again)",
                Check.DATA_POSITION,
            )
        else:
            self._checks.add_passed(Check.DATA_POSITION)
            if names := [name for name, digest in self._loads[-1].digests.items() if live.get(name) != digest]:
                self._checks.add_not_restored(f"the random augmentation of {summarize_names(names)}")

    def finish_resume(self) -> None:
        """Put back the attributes that have changed between the last load and `capture`."""
        self._attributes.restore(self._values)
        self._is_live = True

    # The number of steps

    def end_data(self, epoch: int, length: int | None) -> None:
        """Record that the loader has no more batches in this epoch. Do not call this if the script ends the epoch.

        Args:
            epoch: The epoch, counted from 0.
            length: The number of batches that the loader has announced, if any.
        """
        count = self.batches
        earlier = self._shortest_epoch
        self._shortest_epoch = min(count, earlier or count)
        if not self._checks.has_restored or self._missing_steps:
            return
        if not count:
            self._missing_steps = f"epoch {epoch} had no batches"
        elif length is not None and count < min(length, earlier or length):
            self._missing_steps = f"epoch {epoch} had {count} of {length} batches"
        elif length is None and count < earlier:  # The length of a filtered or packed stream varies by itself.
            self._doubtful_steps = f"epoch {epoch} had {count} batches, and the earlier ones at least {earlier}"

    def check_step_count(self, step: int, planned_steps: int | None) -> None:
        """Record whether the run has made all of its steps. `planned_steps` is None if the script asked to stop."""
        missing = self._missing_steps
        if not missing and planned_steps is not None and step < planned_steps:
            missing = f"training ended at step {step} of {planned_steps}"
        if missing:
            self._checks.add_not_restored(f"the number of steps ({missing})", Check.STEP_COUNT)
        elif self._doubtful_steps:
            self._checks.add_unchecked(f"the number of steps ({self._doubtful_steps})")
        else:
            self._checks.add_passed(Check.STEP_COUNT)


def has_random_workers(loader: Any) -> bool:
    """Return whether a map-style loader has workers, and loading a sample draws from a global generator.

    The sample is loaded in a worker of its own, because a dataset may open a file that other workers must not inherit.
    """
    if not getattr(loader, "num_workers", 0) or isinstance(getattr(loader, "dataset", None), IterableDataset):
        return False

    def draws_numbers(_: object) -> bool:
        before = capture_rng()
        with suppress(Exception):  # The dataset may need its `worker_init_fn`.
            loader.collate_fn([loader.dataset[0]])
        return capture_rng() != before

    requests: Any = [0]
    options: dict[str, Any] = {"multiprocessing_context": "fork", "timeout": _PROBE_SECONDS}
    with suppress(RuntimeError, OSError):
        (result,) = DataLoader(
            requests, num_workers=1, collate_fn=draws_numbers, generator=torch.Generator(), **options
        )
        return bool(result)
    return True


def find_length(loader: Any) -> int | None:
    """Return the number of batches that a loader announces, or None if it does not know."""
    try:
        return len(loader)
    except (TypeError, NotImplementedError, AttributeError):
        return None


def order_methods(from_state: ResumeMethod, replay: ResumeMethod, loaders: Sequence[object]) -> list[ResumeMethod]:
    """Return the methods for loaders with a `state_dict`, in the order in which they are tried.

    The first batch of a worker follows from its initial state, so it says nothing about the other workers' states.
    """
    num_workers = max(getattr(loader, "num_workers", 0) for loader in loaders)
    return [replay, from_state] if from_state.first < num_workers else [from_state, replay]
