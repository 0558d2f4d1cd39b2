"""`DataRecorder` records how a rank has loaded its latest batches, and loads them again after a recovery.

The batch that follows a failure has never been seen, so it cannot be verified. The loader is therefore returned to a
position just before the last completed step, and must yield that step's batches again. Loading may draw random numbers,
and a loader may read one batch ahead, so the last two loads are repeated with the state that they had. So is
a load in which a loader has begun another pass, as the shorter of two does, if the epoch is read again. The earlier
batches are not loaded, unless the loader has no other `Method` or the batches differ.

A client calls `start_epoch`, puts `begin_load` and `end_load` around its loading, and keeps the result of `capture`
with each sync point and checkpoint. After a recovery it calls `load`, `resume` and `finish_resume`.
"""

from __future__ import annotations

import copy
import json
import logging
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import islice, pairwise
from typing import Any

import xxhash
from torch import Tensor, uint8

from disttrain_contract.compat import IntEnum
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.rank import training_start
from disttrain_runtime.rank.checks import Check, Deviation, RecoveryChecks
from disttrain_runtime.recovery.data.assignments import Assignments
from disttrain_runtime.recovery.data.attributes import LoaderAttributes, Values
from disttrain_runtime.recovery.data.counts import is_behind
from disttrain_runtime.recovery.data.digests import BatchDigests, batch_listeners
from disttrain_runtime.recovery.data.epochs import find_streams, ignore_outdated_states
from disttrain_runtime.recovery.data.passes import (
    Method,
    PassTracker,
    Shift,
    count_passes,
    has_loader_state,
    is_dispatcher,
    is_stream_without_state,
    list_begun_loaders,
    unwrap_loader,
)
from disttrain_runtime.recovery.data.states import LoaderStates, decode_state, encode_state
from disttrain_runtime.recovery.state.rank_state import capture_rng, join_parts, restore_rng, split_parts
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.serialization.records import check_version, decode_record, encode_record
from disttrain_runtime.torch_compat.pytree import tree_leaves

logger = logging.getLogger(__name__)

RECORD_VERSION = 1
"""The version of `DataRecorder.capture`. Increase it with a change to the required fields or parts of a record."""
_LOG_SECONDS = 10
_MAX_PASS_STARTS = 16
_NO_RECORD = "the data position (there is no earlier batch to compare with)"


class Match(IntEnum):
    """How a batch that was loaded again compares with the original, from best to worst."""

    EQUAL = 0
    UNKNOWN = 1
    SAME_SAMPLES = 2
    """A field that identifies the samples is equal, so the others differ by random augmentation."""
    DIFFERENT = 3
    FAILED = 4
    """The attempt has ended before that batch."""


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
class EpochSource:
    """How a client iterates over the current epoch.

    Attributes:
        open: Begins a pass, which the recorder may have prepared to start at a later batch.
        methods: The methods that suit the code around the loader.
        custom: For `Method.CUSTOM`, the index of a batch and a function that returns an iterator from there.
        rewind: Restores the client's own state at the start of the epoch, before a state is loaded.
        on_batch: Runs after each batch, to show that the rank is not hung.
        on_skip: Runs instead for a batch that is not loaded.
        can_reopen: Whether a method can run twice. A sampler with a running generator would lose batches.
    """

    open: Callable[[], Iterator[Any]]
    methods: Collection[Method] = tuple(Method)
    custom: tuple[int, Callable[[], Iterator[Any]]] | None = None
    shift: Shift = field(default_factory=Shift)
    rewind: Callable[[], None] = lambda: None
    on_batch: Callable[[], None] = lambda: None
    on_skip: Callable[[], None] = lambda: None
    can_reopen: bool = True


@dataclass(frozen=True, slots=True)
class Resumed:
    """An iterator at the restored position, and the last batches that it has yielded.

    Attributes:
        first_batches: The first ones of the pass, if the client takes several at a time. It may pad its last group
            with these, as Accelerate's dispatcher does.
    """

    iterator: Iterator[Any]
    batches: list[Any]
    match: Match = Match.UNKNOWN
    first_batches: Sequence[Any] = ()


@dataclass(slots=True)
class _Load:
    """The index of the first of some batches, the state before they were loaded, and the digests of the last."""

    first: int = 0
    rng: bytes = b""
    values: Values = field(default_factory=dict)
    digests: dict[str, int] = field(default_factory=dict)
    count: int = 1
    unread: BatchDigests | None = None
    samples: str = ""
    counts: dict[str, int] = field(default_factory=dict)

    def read_digests(self) -> dict[str, int]:
        if self.unread is not None:
            self.digests = self.unread.read()
            self.unread = None
        return self.digests


@dataclass(frozen=True, slots=True, kw_only=True)
class _SavedLoad:
    """A `_Load` in a record. Most generators are the same in several loads, so each state is stored once, as a part.

    Attributes:
        rng: The index of the part for each global generator.
        numbers: The loader's attributes other than generators, by their paths.
        generators: The index of the part for each generator among the attributes, by its path.
        samples: A digest of the indices of the last batch's samples, or an empty string if they are unknown.
        counts: The result of `read_counts` for each stream after that batch.
    """

    first: int
    count: int
    digests: dict[str, int]
    rng: list[int]
    numbers: Values
    generators: dict[str, int]
    samples: str = ""
    counts: dict[str, int] = field(default_factory=dict)

    @classmethod
    def from_load(cls, load: _Load, parts: dict[bytes, int]) -> _SavedLoad:
        """Convert a load, and add the states of its generators to `parts`, which maps each state to its index."""

        def add(part: bytes) -> int:
            return parts.setdefault(part, len(parts))

        return cls(
            first=load.first,
            count=load.count,
            digests=load.read_digests(),
            rng=list(map(add, split_parts(load.rng))),
            numbers={path: value for path, value in load.values.items() if not isinstance(value, str)},
            generators={path: add(value.encode()) for path, value in load.values.items() if isinstance(value, str)},
            samples=load.samples,
            counts=load.counts,
        )

    def to_load(self, parts: Sequence[bytes]) -> _Load:
        """Invert `from_load`."""
        values = self.numbers | {path: parts[index].decode() for path, index in self.generators.items()}
        rng = join_parts(*(parts[index] for index in self.rng))
        return _Load(self.first, rng, values, self.digests, self.count, samples=self.samples, counts=self.counts)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Header:
    """The first part of a record. The passes with the loaders' states follow, and then the states of the generators.

    Attributes:
        batches: How many batches of the epoch had been loaded.
        epoch_start: The generators and the loader's attributes at the start of the epoch.
        latest: The loader's attributes when the record was taken.
        loads: The first load of the epoch and the last `num_kept`.
        pass_starts: The later loads in which a loader has begun its present pass, and so has drawn its order.
    """

    version: int = RECORD_VERSION
    batches: int
    epoch_start: _SavedLoad
    latest: _SavedLoad
    loads: list[_SavedLoad]
    num_kept: int = 2
    pass_starts: list[_SavedLoad] = field(default_factory=list)


class DataRecorder:
    """The data position of one rank. It lives through all process groups of a training call.

    Args:
        checks: Receives the outcomes.
        excluded: Objects that a loader may refer to, and whose state is restored by other means.
        opens_lazily: Whether a loader may create its iterator only for its first batch. One more batch is then loaded
            again, so that the sampler draws its order from the generators of the start of the epoch.

    Attributes:
        batches: How many batches of the current epoch have been loaded.
        num_kept: How many of the last loads `resume` repeats. A client raises it while it holds back more batches.
    """

    def __init__(self, checks: RecoveryChecks, *, excluded: Sequence[object] = (), opens_lazily: bool = False) -> None:
        self._checks = checks
        self._opens_lazily = opens_lazily
        self._attributes = LoaderAttributes(excluded)
        self._assignments = Assignments()
        self.batches = 0
        self.num_kept = 2
        self._loader: object = None
        self._start = _Load()
        self._next = _Load()
        self._loads: list[_Load] = []
        """The first load of the epoch and the last `num_kept`."""
        self._pass_starts: dict[int, _Load] = {}
        """See `_Header.pass_starts`. The key is the `id` of the loader, or negative until `resume` has repeated it."""
        self._num_passes = 0
        self._values: Values = {}
        """The attributes at the latest `capture`."""
        self._passes: list[PassTracker] = []
        self._reads_ahead = False
        self._has_states = False
        self._states = LoaderStates({})
        self._is_live = False
        """Whether the loader is in the recorded state, which it is not between `load` and `finish_resume`."""
        self._has_iterated = False
        self._attempts: list[dict[str, int]] = []
        """The digests of the last batch in each attempt of `resume` that has got that far."""

    # Recording

    def watch(self, loader: object) -> None:
        """Note the initial state of a loader. Call this if something uses it before `start_epoch` or `resume`."""
        self._loader = loader
        self._attributes.find(loader)
        self._reads_ahead = unwrap_loader(loader) is not loader
        self._has_states = all(map(has_loader_state, self._loaders))
        if any(map(is_stream_without_state, self._loaders)):
            self._checks.has_stream_without_state = True

    @property
    def _loaders(self) -> list[Any]:
        return self._loader if isinstance(self._loader, list) else [self._loader]

    def release(self) -> None:
        """Drop the references to the loader until its next epoch, and keep its record."""
        self._loader = None
        self._attributes.release()

    def fork(self) -> DataRecorder:
        """Return a recorder for a further pass over the loader, which may overlap with the current one."""
        other = copy.copy(self)
        other._attributes, other._assignments = copy.copy(self._attributes), self._assignments.fork()
        return other

    def start_epoch(self, loader: object, batches: int = 0) -> None:
        """Record the state from which an epoch starts. Call this just before `iter(loader)`.

        Args:
            loader: The loader, or a list of loaders.
            batches: How many batches the framework skips by itself.
        """
        self.watch(loader)
        self._assignments.start_epoch(loader)
        if not self._is_live and self._checks.has_restored:
            self._checks.add_unchecked(_NO_RECORD)
        elif not self._is_live:  # A failure may have interrupted the first step.
            self._attributes.restore_epoch_start({})
        self._attributes.reset_offsets()
        self._passes = [PassTracker() for _ in self._loaders]
        for tracker, part in zip(self._passes, self._loaders, strict=True):
            tracker.start(part, batches)
        self._states = LoaderStates({})
        self._states.begin(self._loaders, batches)
        self._attributes.start_epoch()
        self._start = _Load(rng=capture_rng())
        self._loads, self._pass_starts = [], {}
        self.batches = batches
        self._is_live = True
        self._has_iterated = True

    def begin_load(self) -> None:
        """Record the state before one or more batches are loaded."""
        if not (self._loads or self._reads_ahead):
            for tracker in self._passes:
                tracker.set_index(self.batches)
        self._record_states(self.batches)
        self._next = _Load(self.batches, capture_rng(), self._attributes.capture())
        self._num_passes = count_passes()
        self._assignments.begin_load()

    def _record_states(self, index: int) -> None:
        if self._has_states:
            self._states.take(index, lambda: list(map(PassTracker.read_state, self._passes, self._loaders)))
        if any(tracker.has_outdated_state for tracker in self._passes):
            self._states.encoded.pop(index, None)

    def end_load(self, batch: Any) -> None:
        """Record the batch that was loaded since `begin_load`. This does not wait for the device."""
        self._add_load(_digest_new(batch), 1)

    def _add_load(self, digests: BatchDigests, count: int) -> None:
        self._assignments.end_load()
        if not self._loads:  # Some objects are created with the first batch.
            self._attributes.find(self._loader)
            self._assignments.scan(self._loader, has_loaded=True)
        self._attributes.find_positions(self._next.values)
        load = self._next
        load.unread, load.count = digests, count
        load.samples, load.counts = _digest_samples(self._passes), _read_counts(self._passes)
        self._pass_starts = _add_pass_starts(self._pass_starts, load, self._num_passes)
        self._loads = [*self._loads[:1], *self._loads[1:][1 - self.num_kept :], load]
        self.batches += count
        if any(tracker.has_outdated_state for tracker in self._passes):
            self._states.encoded.pop(0, None)  # It was taken before the streams could be examined.
        for tracker in self._passes:
            tracker.drop_before(self.first_repeated)
        self._states.drop_before(self.first_repeated)

    @property
    def can_verify(self) -> bool:
        """Whether there is a recorded batch with which `resume` can compare the position."""
        return bool(self._loads and self._loads[-1].read_digests())

    @property
    def first_repeated(self) -> int:
        """The index of the first batch that `resume` has to load."""
        extra = self._reads_ahead or self._opens_lazily
        return max(0, self._loads[-self.num_kept :][0].first - extra if self._loads else self.batches - 1)

    @contextmanager
    def record_load(self, iterator: Iterator[Any]) -> Iterator[Iterator[Any]]:
        """Record the batches that the block takes from the yielded iterator as one load, before it can change them."""
        digests: list[BatchDigests] = []

        def add_digests(batch: Any) -> Any:
            digests.append(_digest_new(batch))
            return batch

        self.begin_load()
        yield map(add_digests, iterator)
        if digests:
            self._add_load(digests[-1], len(digests))

    def capture(self) -> bytes:
        """Return the record, for `load` in any process. It holds no pickle."""
        assigned = self._assignments.capture(self._loader if self._is_live else None)
        if self._is_live:
            if self._assignments.has_recent and self._loader is not None:
                self._attributes.follow_replacements(self._loader)
            self._values = self._attributes.capture()
            self._start.values = self._attributes.get_epoch_start()
        parts: dict[bytes, int] = {}
        header = _Header(
            batches=self.batches,
            epoch_start=_SavedLoad.from_load(self._start, parts),
            latest=_SavedLoad.from_load(_Load(values=self._values), parts),
            loads=[_SavedLoad.from_load(load, parts) for load in self._loads],
            num_kept=self.num_kept,
            pass_starts=[_SavedLoad.from_load(load, parts) for load in self._pass_starts.values()],
        )
        first = self.first_repeated
        states = {index: state for index, state in self._states.encoded.items() if index <= first}
        others = {"states": states, "assigned": assigned}
        passes = encode_state(lambda: {"passes": [each.capture(first) for each in self._passes], **others})
        return join_parts(encode_record(header), passes, *parts)

    # Resuming

    def load(self, record: bytes) -> None:
        """Take over the result of `capture`, or the initial state if `record` is empty. The loader is not touched.

        Raises:
            StateVersionError: Another release has saved the record.
        """
        encoded_header, passes, *parts = split_parts(record or DataRecorder(self._checks).capture())
        check_version("the position of the data loader", json.loads(encoded_header), RECORD_VERSION)
        header = decode_record(_Header, encoded_header)
        saved = decode_state(passes) if passes else {"passes": [], "states": {}}
        self._passes, self._states = list(map(PassTracker.load, saved["passes"])), LoaderStates(saved["states"])
        self._assignments.load(saved.get("assigned"))
        self.batches, self.num_kept = header.batches, header.num_kept
        self._start = header.epoch_start.to_load(parts)
        self._values = header.latest.to_load(parts).values
        self._loads = [load.to_load(parts) for load in header.loads]
        self._pass_starts = {-load.first: load.to_load(parts) for load in header.pass_starts}
        self._is_live = False

    def move_to(self, batches: int, *, assigned: bytes = b"", is_shared: bool = False) -> None:
        """Let `resume` go to a position to which the recorded batches do not apply, as after a resize.

        Args:
            batches: The position.
            assigned: A record from which to keep what training has assigned to the loader's objects.
            is_shared: Whether all ranks are known to draw from the same dataset, so that all of that applies.
        """
        self.batches = batches
        self._loads, self._pass_starts, self._passes, self._values = [], {}, [], {}
        self._states = LoaderStates({})
        self._assignments.load(_read_assigned(assigned), is_resharded=not is_shared)

    def inherit(self, loader: object, record: bytes, checks: RecoveryChecks) -> bool:
        """Put back only the assignments of a record, and return whether that has changed the loader's objects."""
        self._assignments.load(_read_assigned(record), is_resharded=True)
        self._assignments.restore(loader, is_start=True)
        self._assignments.finish_restore(loader, checks)
        return self._assignments.has_written

    def resume(self, group: Group, loader: object, source: EpochSource) -> Resumed:
        """Return the loader to the recorded position, and verify it. This changes the global generators. Collective.

        Args:
            group: All ranks take the same method, because loaders may communicate.
            loader: The loader that is passed to `start_epoch`.
            source: How to iterate over it.

        Raises:
            RecoveryError: The position is wrong only in processes that have used their loader, so a restart may help.
        """
        self.watch(loader)
        if len(self._passes) != len(self._loaders):
            self._passes = [PassTracker() for _ in self._loaders]
        is_dispatched = is_dispatcher(loader)
        usable = [method in source.methods and self._can_use(method, source) for method in Method]
        is_early = self.first_repeated < max(getattr(part, "num_workers", 0) for part in self._loaders)
        rows = group.all_gather_ints([self._has_iterated, is_early and not source.shift.batches, *usable])
        has_iterated, are_early, *votes = zip(*rows, strict=True)
        self._has_iterated = True
        methods = [method for method in Method if all(votes[method][: 1 if is_dispatched else None])]
        if source.shift.indices is not None:
            del methods[1:]
        elif any(are_early):  # The first batch of a worker says nothing about the other workers' states.
            methods.sort(key=lambda method: method is Method.STATE)
        self._attempts = []
        resumed, matches = self._try_methods(group, methods, source)
        if resumed.match is Match.DIFFERENT and _is_noisy(self._loads[-1], self._attempts, self._passes, resumed):
            resumed = replace(resumed, match=Match.SAME_SAMPLES)
        if Match.DIFFERENT in matches:
            matches = [Match(value) for value in group.all_gather_int(resumed.match)]
        wrong = [rank for rank, match in enumerate(matches) if match is Match.DIFFERENT]
        if wrong and all(has_iterated[0 if is_dispatched else rank] for rank in wrong):
            raise RecoveryError(
                f"the data loader of rank {wrong[0]} does not yield batch {self.batches} of the epoch again, so the "
                "ranks restart with new loaders"
            )
        differing = [] if resumed.match is Match.EQUAL else _list_differing(self._loads, _digest_last(resumed.batches))
        # Persistent workers start anew in each attempt, and so does any generator that only they have.
        is_comparable = not any(getattr(unwrap_loader(part), "persistent_workers", False) for part in self._loaders)
        if resumed.match is Match.SAME_SAMPLES and is_comparable:
            differing = _report_other_values(self._checks, differing, self._attempts)
        _report_position(self._checks, matches[group.rank], self.batches, differing)
        if not all(tracker.origin.is_known for tracker in self._passes):  # One batch may be equal by chance.
            self._checks.add_unchecked("the random state of the data loader's workers")
        if any(_is_unordered(unwrap_loader(part)) for part in self._loaders):
            self._checks.add_unchecked("which batches a data loader with in_order=False had yielded")
        return resumed

    def _can_use(self, method: Method, source: EpochSource) -> bool:
        if method is Method.STATE:
            return self._has_states and bool(self._states.encoded)
        if method is Method.SKIP:
            if self._pass_starts and len(self._loaders) > 1:  # The position of the shorter one is in a later pass.
                return False
            return self.first_repeated + source.shift.batches > 0 and all(
                tracker.can_skip(part, self.first_repeated, is_recorded=bool(self._loads))
                for tracker, part in zip(self._passes, self._loaders, strict=True)
            )
        return method is Method.READ or source.custom is not None

    def continue_pass(self, live: DataRecorder) -> None:
        """Follow the iterator that another recorder has started."""
        self._passes = live._passes

    def resume_in_place(self, loader: object, iterator: Iterator[Any], live: DataRecorder) -> Resumed:
        """Verify an iterator that the program itself has advanced to the position, given its recorder."""
        self.watch(loader)
        *others, recorded = [load.digests for load in self._loads] or [{}]
        digests = live._loads[-1].read_digests() if live._loads else {}
        match = compare_batches(recorded, digests, others)
        # The batch is not trained on again, so its augmentation matters only for workers, which keep their generators.
        differing = _list_differing(self._loads, digests) if getattr(loader, "num_workers", 0) else []
        _report_position(self._checks, match, self.batches, differing)
        return Resumed(iterator, [], match)

    def _try_methods(self, group: Group, methods: list[Method], source: EpochSource) -> tuple[Resumed, list[Match]]:
        """Take the first method that yields the recorded batch on all ranks, or else the best one."""
        passes, states = self._passes, self._states.encoded
        epochs = [(stream, stream.epoch) for stream in find_streams(self._loader)]
        outcomes: dict[Method, Match] = {}

        def run(method: Method, *, is_final: bool) -> tuple[Resumed, list[Match]]:
            self._passes, self._states = passes, LoaderStates(states)
            for stream, epoch in epochs:  # Loading a state or reading may have changed it.
                stream.set_epoch(epoch)
            best = min(outcomes.values()) if outcomes and method is Method.READ and not is_final else None
            try:
                with ignore_outdated_states(self._loader):
                    resumed = self._try_method(group, method, source, best)
            except Exception as error:  # The script itself may never have called `load_state_dict`.
                if is_final or method > Method.SKIP or is_dispatcher(self._loader):
                    raise
                logger.warning("the data loader cannot go to batch %d directly: %r", self.batches, error)
                resumed = Resumed(iter(()), [], Match.FAILED)
            return resumed, [Match(value) for value in group.all_gather_int(resumed.match)]

        def needs_second_load(resumed: Resumed, worst: Match) -> bool:
            """Return whether any rank needs another load to tell random augmentation from other data. Collective."""
            if worst not in (Match.SAME_SAMPLES, Match.DIFFERENT) or not source.can_reopen:
                return False
            is_unclear = len(self._attempts) == 1 and (
                _is_noisy(self._loads[-1], self._attempts, self._passes, resumed)
                if resumed.match is Match.DIFFERENT
                else resumed.match is Match.SAME_SAMPLES and not self.first_repeated  # A long way is not worth it.
            )
            return any(group.all_gather_int(is_unclear))

        for method in methods:
            if method is Method.READ and self.first_repeated and group.is_rank_zero:
                cause = "yields other batches when it skips" if outcomes else "has no state from which to skip"
                logger.info("reading %d batches again, because the data loader %s", self.batches, cause)
            resumed, matches = run(method, is_final=len(methods) == 1)
            worst = outcomes[method] = max(matches)
            is_best = method is min(outcomes, key=outcomes.__getitem__) or worst is Match.SAME_SAMPLES
            if worst <= Match.UNKNOWN or (method is methods[-1] and is_best and not needs_second_load(resumed, worst)):
                return resumed, matches
            del resumed  # This ends its workers.
        return run(min(outcomes, key=outcomes.__getitem__), is_final=True)

    def _try_method(self, group: Group, method: Method, source: EpochSource, best: Match | None) -> Resumed:
        """Load the batches up to the position. With `best`, give up unless the epoch's first batch matches better."""
        is_grouped = self.num_kept > 2 and bool(self._loads) and source.shift == Shift()
        num_first = min(self.num_kept, self.first_repeated) if is_grouped else 0
        head = self._load_first_batches(source, num_first) if num_first and method <= Method.SKIP else []
        first, iterator = self._open(method, source, is_reader=group.is_rank_zero)
        reloaded = self._reload(iterator, first, source, logs=group.is_rank_zero)
        batches: deque[Any] = deque(maxlen=self.num_kept)
        loads = self._loads or [_Load(count=0)]

        def compare(load: _Load) -> Match:
            is_loaded = batches and batches[-1][0] == load.first + load.count - 1
            live = _digest_last([batches[-1][1]] if is_loaded else [])
            return compare_batches(load.digests, live, [other.digests for other in loads if other is not load])

        if not (first or head):
            batches.extend(islice(reloaded, num_first))
            head = [batch for _, batch in batches]
        if best is not None and not head:
            batches.extend(islice(reloaded, max(0, loads[0].first + loads[0].count - first)))
            if max(group.all_gather_int(compare(loads[0]) if batches else Match.UNKNOWN)) >= best:
                return Resumed(iterator, [], Match.FAILED)
        batches.extend(reloaded)
        self._attempts.append(_digest_last([batch for _, batch in batches]))
        if method <= Method.SKIP and self._loads:
            self._attributes.find_offsets(self._start.values | self._values)
        match = compare(loads[-1])
        if method <= Method.SKIP and is_behind(_read_counts(self._passes), loads[-1].counts):
            match = Match.DIFFERENT
        elif self._assignments.is_newer_than_load and _has_same_samples(loads[-1], self._passes):
            match = Match.EQUAL  # The batch was first loaded with values that no longer exist.
        return Resumed(iterator, [batch for _, batch in batches], match, head)

    def _prepare(self, method: Method, first: int, source: EpochSource) -> None:
        assigned = self._assignments.restore(self._loader, is_start=True)
        self._passes = [
            tracker.prepare(part, method, first, source.shift, source.on_skip)
            for tracker, part in zip(self._passes, self._loaders, strict=True)
        ]
        self._states.begin(self._loaders, first)
        self._attributes.find(self._loader)
        # A loader that the script creates for each epoch has not seen these numbers change.
        numbers = {path: number for path, number in self._attributes.read_numbers().items() if path in assigned}
        self._attributes.restore_epoch_start(numbers | self._start.values)
        if self._start.rng:
            restore_rng(self._start.rng)
        source.rewind()

    def _open(self, method: Method, source: EpochSource, *, is_reader: bool) -> tuple[int, Iterator[Any]]:
        """Return the index of a batch that is not after `first_repeated`, and an iterator from there."""
        if method is Method.CUSTOM and source.custom:
            self._prepare(method, 0, source)
            return source.custom[0], source.custom[1]()
        starts = {Method.STATE: max(self._states.encoded, default=0), Method.SKIP: self.first_repeated}
        first = starts.get(method, max(0, -source.shift.batches))
        # Accelerate's dispatcher completes the last batch of an epoch with samples of the first.
        needs_first = method is Method.SKIP and is_dispatcher(self._loader)
        prefix = self._load_first_batches(source) if needs_first and is_reader else []
        self._prepare(method, first, source)
        self._passes[0].prefix = prefix
        if method is Method.STATE:
            states = decode_state(self._states.encoded[first])
            for tracker, part, state in zip(self._passes, self._loaders, states, strict=True):
                tracker.load_state(part, state)
        iterator = source.open()
        if self._loads and (method is Method.READ or any(tracker.is_skip_pending for tracker in self._passes)):
            self._restore_load(self._loads[0])  # A sampler may draw its order when it is first asked.
        for _ in islice(iterator, max(0, source.shift.batches) if method is Method.READ else 0):
            source.on_batch()
        for tracker in self._passes:
            tracker.skip()
            tracker.set_index(first)
        return first - needs_first, iterator

    def _load_first_batches(self, source: EpochSource, count: int = 0) -> list[Any]:
        passes = self._passes
        self._prepare(Method.READ, 0, source)
        iterator = source.open()
        stride, self._passes = self._passes[0].stride, passes
        if not count:  # Opening has set the epoch. The dispatcher itself would communicate at its first batch.
            return list(islice(unwrap_loader(self._loader), stride))
        self._restore_load(self._loads[0])
        return list(islice(iterator, count))

    def _restore_load(self, load: _Load) -> None:
        self._attributes.restore(load.values)
        if load.rng:
            restore_rng(load.rng)

    def _reload(self, iterator: Iterator[Any], first: int, source: EpochSource, *, logs: bool) -> Iterator[Any]:
        """Yield the index and the batch from `first` up to the position, and log the progress if that takes long."""
        loads = {load.first: load for load in (*self._pass_starts.values(), *self._loads)}
        logged = time.monotonic()
        for index in range(first, self.batches):
            if index >= self.first_repeated:
                self._record_states(index)
            if index in loads:
                self._restore_load(loads[index])
            num_passes = count_passes()
            self._assignments.begin_load()
            try:
                batch = next(iterator)
            except StopIteration:
                return
            self._assignments.end_load()
            if index in loads:
                self._pass_starts = _add_pass_starts(self._pass_starts, loads[index], num_passes)
            source.on_batch()
            if index == first:
                self._assignments.scan(self._loader, has_loaded=True)
                self._assignments.restore(self._loader, is_start=False)
                self._attributes.find(self._loader)
            if logs and time.monotonic() - logged >= _LOG_SECONDS:
                logged = time.monotonic()
                logger.info(
                    "reading the data again up to its position: batch %d of %d. A dataset with a complete state_dict "
                    "and load_state_dict avoids this",
                    index + 1,
                    self.batches,
                )
            yield index, batch

    def finish_resume(self) -> None:
        """Put back the attributes that have changed between the last load and `capture`."""
        training_start.has_stepped = True
        self._assignments.finish_restore(self._loader, self._checks)
        self._attributes.restore(self._values)
        self._is_live = True


def _add_pass_starts(starts: dict[int, _Load], load: _Load, num_passes: int) -> dict[int, _Load]:
    """Return `DataRecorder._pass_starts` after a load, given the result of `count_passes` before it."""
    for identity in list_begun_loaders(num_passes) if load.first else ():
        others = [item for item in starts.items() if item[0] not in (identity, -load.first)]
        starts = dict([*others[1 - _MAX_PASS_STARTS :], (identity, load)])
    return starts


def _is_noisy(load: _Load, attempts: Sequence[Mapping[str, int]], passes: Sequence[PassTracker], last: Resumed) -> bool:
    """Return whether a batch that differs in all fields has the recorded samples, with other noise in each attempt."""
    # Noise would not let two attempts agree on a field that differs from the record, such as the labels.
    is_repeatable = any(
        first == second or any(first[name] == second.get(name) != load.digests.get(name) for name in first)
        for first, second in pairwise(attempts[-2:])
    )
    # A dataset that ignores its index and counts, or reads on in a file, differs in each load too.
    tensors = [part for part in tree_leaves(last.batches[-1:]) if isinstance(part, Tensor)]
    has_signal = any(tensor.is_floating_point() or tensor.dtype is uint8 for tensor in tensors)
    return _has_same_samples(load, passes) and has_signal and not is_repeatable


def _report_position(checks: RecoveryChecks, match: Match, batches: int, differing: Sequence[str]) -> None:
    if match is Match.UNKNOWN:
        checks.add_unchecked(_NO_RECORD)
    elif match is Match.DIFFERENT:
        cause = f"batch {batches} of the epoch differs when it is loaded again"
        checks.add_not_restored(f"the data position or the random augmentation ({cause})", Check.DATA_POSITION)
    else:
        checks.add_passed(Check.DATA_POSITION)
        if differing:
            checks.add_not_restored(f"the random augmentation of {summarize_names(differing)}", kind=Deviation.RANDOM)


def _report_other_values(
    checks: RecoveryChecks, differing: Sequence[str], attempts: Sequence[Mapping[str, int]]
) -> list[str]:
    """Report the differing fields on which two attempts agree, and return the others, which are random.

    Such a field has other data, or its first read had failed. Only the repeated steps can tell these apart.
    """
    fixed = [name for name in differing if len(attempts) > 1 and attempts[-1].get(name) == attempts[-2].get(name)]
    if fixed:
        checks.named_loss = f"the data in {summarize_names(fixed)}"
        checks.add_unchecked(f"{checks.named_loss}, which differs when it is loaded again")
    return [name for name in differing if name not in fixed]


def _list_differing(loads: Sequence[_Load], live: Mapping[str, int]) -> list[str]:
    return [name for load in loads[-1:] for name, digest in load.digests.items() if live.get(name) != digest]


def _read_assigned(record: bytes) -> list[Any] | None:
    passes = split_parts(record)[1] if record else b""
    assigned: list[Any] | None = decode_state(passes).get("assigned") if passes else None
    return assigned


def _digest_samples(passes: Sequence[PassTracker]) -> str:
    indices = [tracker.indices for tracker in passes]
    return xxhash.xxh3_64_hexdigest(repr(indices).encode()) if indices and all(indices) else ""


def _has_same_samples(load: _Load, passes: Sequence[PassTracker]) -> bool:
    return bool(load.samples) and load.samples == _digest_samples(passes)


def _read_counts(passes: Sequence[PassTracker]) -> dict[str, int]:
    return {f"{index} {name}": count for index, each in enumerate(passes) for name, count in each.counts.items()}


def _is_unordered(loader: object) -> bool:
    return getattr(loader, "num_workers", 0) > 1 and not getattr(loader, "in_order", True)


def _digest_new(batch: Any) -> BatchDigests:
    digests = BatchDigests(batch)
    for listener in batch_listeners:
        listener(digests)
    return digests


def _digest_last(batches: Sequence[Any]) -> dict[str, int]:
    return BatchDigests(batches[-1]).read() if batches else {}


def find_length(loader: Any) -> int | None:
    """Return the number of batches that a loader announces, or None if it does not know."""
    try:
        return len(loader)
    except (TypeError, NotImplementedError, AttributeError):
        return None
