"""`CarriedState`: gives a new process the tracked state of the rank that it replaces.

Most entries are equal on all ranks, so any survivor can supply them. For the others, each rank sends a row before the
optimizer step. It has a checksum of each entry, and the values of those that differ between ranks, up to a limit. An
entry that differs and is not in the row exists only in the copies and the checkpoints that its own rank has made.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from typing import Any

import torch
import xxhash
from torch import Tensor

from disttrain_runtime.errors import PeerGoneError, RecoveryError
from disttrain_runtime.rank.checks import Check, RecoveryChecks
from disttrain_runtime.recovery.rank_state import RankState, from_bytes, join_parts, split_parts
from disttrain_runtime.recovery.snapshot.copies import SMALL_BYTES
from disttrain_runtime.recovery.snapshot.encoding import Encoded
from disttrain_runtime.recovery.snapshot.tracker import MODES, StateRoots, StateTracker
from disttrain_runtime.recovery.snapshot.watchers import hash_bytes, start_checksums
from disttrain_runtime.serialization.digests import digest_tensor, flatten_to_bytes, summarize_names
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.system.buffers import view_bytes

logger = logging.getLogger(__name__)

MAX_TABLE_BYTES = 8 * 1024 * 1024
"""The most that the rows which a rank holds take together, unless that leaves each less than `_MIN_ROW_BYTES`."""
_MIN_ROW_BYTES = 512 * 1024
_TINY_BYTES = 256
_TINY_TEXT = 4096
"""An entry whose tensors and text are this small is always sent, because it may begin to differ in any step."""
_MAX_CONSTANT_BYTES = 16 * 1024 * 1024
"""The total size of the constants that are carried in case the script computes others when it runs again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Export:
    """The tracked state of one rank.

    Attributes:
        entries: What training has changed.
        checksums: Those of the constants, which are the tensors that training has not changed.
        constants: The values of the smaller constants.
        not_restored: Descriptions of what no checkpoint can hold.
        missing: The entries that only the rank itself could have supplied.
    """

    entries: dict[str, Encoded] = field(default_factory=dict)
    checksums: dict[str, str] = field(default_factory=dict)
    constants: dict[str, Encoded] = field(default_factory=dict)
    not_restored: list[str] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)

    @property
    def values(self) -> dict[str, Encoded]:
        """The constants and the entries."""
        return self.constants | self.entries

    def list_shared(self, base: Export) -> list[str]:
        """Return the keys of the values that were derived from `base` without a change."""
        others = base.values
        return [key for key, value in self.values.items() if value is others.get(key)]

    def state_dict(self, shared: Collection[str] = ()) -> dict[str, Any]:
        """Return the fields as strings and uint8 tensors, without the `shared` values, which another export has."""
        state = {item.name: getattr(self, item.name) for item in fields(self)}
        omitted = set(shared)
        for name in ("entries", "constants"):
            state[name] = {
                key: None if key in omitted else [value.text, *map(flatten_to_bytes, value.tensors)]
                for key, value in state[name].items()
            }
        return state

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any], base: Export | None = None) -> Export:
        """Invert `state_dict`. `base` has the shared values."""
        shared = base.values if base is not None else {}
        values = dict(state)
        for name in ("entries", "constants"):
            values[name] = {
                key: Encoded(item[0], item[1:]) if item else shared[key] for key, item in state[name].items()
            }
        return cls(**values)


def checksum_entries(
    entries: Mapping[str, Encoded], hash_part: Callable[[Tensor], bytes] = hash_bytes
) -> dict[str, str]:
    """Return a checksum of each entry."""
    return _start_entry_checksums(entries, hash_part)()


def _start_entry_checksums(
    entries: Mapping[str, Encoded], hash_part: Callable[[Tensor], bytes]
) -> Callable[[], dict[str, str]]:
    read = start_checksums([entry.tensors for entry in entries.values()], hash_part)
    texts = {key: entry.text for key, entry in entries.items()}
    return lambda: {
        key: xxhash.xxh3_64_hexdigest((texts[key] + checksum).encode())
        for key, checksum in zip(texts, read(), strict=True)
    }


@dataclass(frozen=True, slots=True)
class _Row:
    checksums: dict[str, str]
    values: dict[str, Encoded]
    failures: list[str]

    def encode(self, tensors: Sequence[Tensor]) -> bytes:
        """Return the row as bytes, given the tensors of its values on the CPU."""
        index = {key: [entry.text, len(entry.tensors)] for key, entry in self.values.items()}
        body = join_parts(json.dumps([index, self.failures]).encode(), *(bytes(view_bytes(t)) for t in tensors))
        return join_parts(json.dumps(self.checksums).encode(), body)

    @classmethod
    def decode(cls, data: bytes) -> _Row:
        checksums, body = split_parts(data)
        parts = iter(split_parts(body))
        index, failures = json.loads(next(parts))
        values = {key: Encoded(text, [from_bytes(next(parts)) for _ in range(n)]) for key, (text, n) in index.items()}
        return cls(json.loads(checksums), values, failures)


class CarriedState:
    """The tracked state of this rank, and what it knows about that of the others.

    An error while tracking never fails the script. It ends the tracking, and the next recovery reports that.

    Attributes:
        tracker: None before `track`, and after an error.
        checksums: Those in the latest row, by key.
        rank_local_keys: The entries that have differed between ranks.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.tracker: StateTracker | None = None
        self.checksums: dict[str, str] = {}
        self.rank_local_keys: set[str] = set()
        self._problem = "it is not tracked"
        self._compared_keys: set[str] = set()
        self._updated_keys: set[str] = set()
        """The entries that change between the exchange and the sync point, so that a row has an outdated value."""
        self._sent: dict[str, str] = {}
        self._omitted_keys: set[str] = set()
        """The entries whose values the last row lacks, and the next one would too."""
        self._num_examined = 0
        self._inherited: list[str] = []
        """What earlier restores have left out. It stays wrong, also if another failure prevents the report."""

    @contextmanager
    def _guard(self) -> Iterator[None]:
        try:
            yield
        except (RecoveryError, PeerGoneError):
            raise
        except Exception as error:
            self.tracker = None
            self._problem = f"tracking it failed with {type(error).__name__}: {str(error)[:200]}"
            logger.warning("state outside the model and the optimizer is no longer tracked", exc_info=error)

    def track(self, roots: StateRoots) -> None:
        """Start tracking. The current state of the objects must be what any process has before it trains."""
        with self._guard():
            self.tracker = StateTracker(roots, self._device)

    # Steps

    def check_step(
        self, wait: Callable[[], None] = lambda: None, world_size: int = 0, *, is_updated: bool = False
    ) -> bytes:
        """Find what the step has changed so far.

        Args:
            wait: Waits for the device. It is called once, when everything that is needed from there is requested.
            world_size: The number of rows that a rank holds. If it is given, the result is that of `pack_row`.
            is_updated: Whether this is a second call, after the optimizer step.
        """
        if (tracker := self.tracker) is not None:
            with self._guard():
                is_full = tracker.is_full_check_due
                finish = tracker.start_search(is_full=is_full) if is_updated else tracker.start_step_check()
                num_keys = len(tracker.keys)
                read_row = self._start_row(tracker, world_size) if world_size else bytes
        wait()
        if (tracker := self.tracker) is not None:
            with self._guard():
                finish()
                return self.pack_row(world_size) if world_size and len(tracker.keys) > num_keys else read_row()
        return b""

    def pack_constants(self) -> bytes:
        """Return the checksums of this rank's constants, as JSON."""
        return json.dumps(self._list_constants()).encode()

    def pack_row(self, world_size: int) -> bytes:
        """Return this rank's row, after `check_step`. It is empty if nothing is tracked."""
        if self.tracker is not None:
            with self._guard():
                return self._start_row(self.tracker, world_size)()
        return b""

    def _start_row(self, tracker: StateTracker, world_size: int) -> Callable[[], bytes]:
        entries, failures = tracker.encode(at_sync_point=False, abridge=True)
        read_checksums = _start_entry_checksums(entries, tracker.copies.hash_part)
        values = self._select_values(entries, max(MAX_TABLE_BYTES // world_size, _MIN_ROW_BYTES))
        # A small entry that begins to differ is in the rows from then on, so it is no reason to give them up.
        small = {key for key, entry in entries.items() if entry.nbytes <= SMALL_BYTES and not entry.is_abridged}
        self._omitted_keys = entries.keys() - values.keys() - (small - self.rank_local_keys)
        tensors = HostCopy([tensor for entry in values.values() for tensor in entry.tensors])

        def read() -> bytes:
            self._sent = self.checksums = read_checksums()
            return _Row(self._sent, values, failures).encode(tensors.read())

        return read

    def _select_values(self, entries: Mapping[str, Encoded], room: int) -> dict[str, Encoded]:
        values = {}
        for size, key in sorted((entry.nbytes, key) for key, entry in entries.items() if not entry.is_abridged):
            may_differ = _is_tiny(entries[key]) or key not in self._compared_keys or key in self.rank_local_keys
            if size <= room and may_differ and key not in self._updated_keys:
                values[key] = entries[key]
                room -= size
        return values

    def describe_omitted(self) -> str:
        """Return the entries that differ between ranks and that a row cannot supply, or an empty string."""
        if self.tracker is None:
            return "untracked state"
        keys = (self._omitted_keys | self._updated_keys) & self.rank_local_keys
        return summarize_names([self.tracker.describe(key) for key in sorted(keys)])

    def add_comparison(self, keys: Iterable[str], differing: Iterable[str]) -> None:
        """Record that the checksums of `keys` have been compared between the ranks."""
        self._compared_keys.update(keys)
        self.rank_local_keys.update(differing)

    def capture(self) -> None:
        """Make the current state the sync point."""
        if (tracker := self.tracker) is None:
            return
        with self._guard():
            tracker.capture()
            num_local = len(self.rank_local_keys)
            if self._sent and num_local and (tracker.is_full_check_due or num_local != self._num_examined):
                self._num_examined = num_local
                self._updated_keys |= self._find_updated(self._sent, at_sync_point=False)
            self._sent = {}

    def _find_updated(self, sent: Mapping[str, str], *, at_sync_point: bool) -> set[str]:
        assert self.tracker is not None
        entries, _ = self.tracker.encode(at_sync_point=at_sync_point, abridge=True)
        checksums = checksum_entries(entries, self.tracker.copies.hash_copy)
        return {key for key, checksum in checksums.items() if sent.get(key) != checksum}

    def can_move_sync_point(self) -> bool:
        """Return whether the rows are still valid after code that has run since `capture`, such as callbacks."""
        if (tracker := self.tracker) is not None:
            with self._guard():
                if local := self.rank_local_keys - {MODES}:
                    models = tuple(f"{name}{separator}" for name in tracker.roots.models for separator in ".:=")
                    if not all(key.startswith(models) for key in local):
                        return False
                count = len(tracker.keys)
                # A new entry may differ between the ranks, so the code is repeated if it can be undone.
                return bool(tracker.find_lost(is_full=False, with_weights=False)) or len(tracker.keys) == count
        return True

    def find_lost(self, *, with_weights: bool = True) -> list[str]:
        """Return what `roll_back` could not undo."""
        if self.tracker is not None:
            with self._guard():
                return self.tracker.find_lost(with_weights=with_weights)
        return [f"untracked state ({self._problem})"]

    def roll_back(self) -> None:
        """Return to the last sync point. Raises RecoveryError if that is impossible."""
        self._sent = {}
        if self.tracker is not None:
            with self._guard():
                self.tracker.restore()
                return
        raise RecoveryError(f"the state of the last step cannot be restored, because {self._problem}")

    # Other processes

    def export(self, *, at_sync_point: bool, with_later_entries: bool = False) -> Export:
        """Return this rank's state, as it is now or as it was at the last sync point. Tensors are not copied.

        `with_later_entries` adds the initial values of what has changed only since then, which a framework's file has
        in its present state.
        """
        if (tracker := self.tracker) is not None:
            with self._guard():
                lost = tracker.find_lost(with_weights=False)
                tracker.forget_unreachable()
                keys = tracker.keys if with_later_entries else None
                entries, failures = tracker.encode(at_sync_point=at_sync_point, keys=keys)
                failures += tracker.list_untracked()
                checksums = self._list_constants()
                constants, _ = tracker.encode(at_sync_point=False, keys=self._select_constants(tracker, checksums))
                model = "a sharded model" if tracker.roots.is_sharded else "the model under this strategy"
                return Export(
                    entries=entries,
                    checksums=checksums,
                    constants=constants,
                    not_restored=list(dict.fromkeys([*self._inherited, *failures, *(lost if at_sync_point else ())])),
                    unchecked=[f"the attributes of {model}"] if tracker.roots.is_opaque else [],
                )
        return Export(unchecked=[f"{Check.OTHER_STATE.value} ({self._problem})"])

    def find_problems(self) -> list[str]:
        """Describe what an `export` would leave out now. The smaller entries are also decoded, as a load would."""
        if (tracker := self.tracker) is not None:
            with self._guard():
                entries, failures = tracker.encode(at_sync_point=False, abridge=True)
                return [*failures, *tracker.find_undecodable(entries), *tracker.list_untracked()]
        return [f"{Check.OTHER_STATE.value} ({self._problem})"]

    def list_tensors(self) -> list[Tensor]:
        """Return the tensors of the entries, without copying them."""
        if (tracker := self.tracker) is not None:
            with self._guard():
                return [tensor for entry in tracker.encode(at_sync_point=True)[0].values() for tensor in entry.tensors]
        return []

    def _list_constants(self) -> dict[str, str]:
        if (tracker := self.tracker) is None:
            return {}
        weights = tracker.list_paths(tracker.roots.list_weights().values())
        return {path: checksum for path, checksum in tracker.constants.checksums.items() if path not in weights}

    @staticmethod
    def _select_constants(tracker: StateTracker, paths: Mapping[str, str]) -> Iterator[str]:
        # The masks and tables of a model follow from its configuration.
        derived = tracker.list_paths(buffer for model in tracker.roots.models.values() for buffer in model.buffers())
        room = _MAX_CONSTANT_BYTES
        for size, path in sorted((tracker.count_bytes(path), path) for path in paths.keys() - derived):
            if (room := room - size) >= 0:
                yield path

    def list_updated(self, row: bytes, *, at_sync_point: bool) -> list[str]:
        """Return the keys of the entries that have changed since this rank has made `row`."""
        if self.tracker is None or not row:
            return []
        return sorted(self._find_updated(_Row.decode(row).checksums, at_sync_point=at_sync_point))

    def derive_export(self, base: Export, base_state: RankState, updated: Collection[str], state: RankState) -> Export:
        """Return the export of the rank with `state`, given that of a replica, its state and its `list_updated`."""
        if not (state.row and base_state.row):
            return base if state is base_state else replace(base, missing=["untracked state"])
        row, base_row = _Row.decode(state.row), _Row.decode(base_state.row)
        entries = dict(base.entries)
        missing = []
        for key in sorted({key for key, _ in row.checksums.items() ^ base_row.checksums.items()}):
            if key not in row.checksums:
                entries.pop(key, None)
            elif key in row.values and key not in updated:
                entries[key] = row.values[key]
            else:
                missing.append(self.tracker.describe(key) if self.tracker is not None else key)
        table, base_table = (json.loads(s.constants) if s.constants else base.checksums for s in (state, base_state))
        outdated = base_table.keys() - base.checksums.keys()  # They have changed since the ranks listed them.
        checksums = {path: checksum for path, checksum in table.items() if path not in outdated}
        constants = {path: v for path, v in base.constants.items() if checksums.get(path) == base.checksums[path]}
        failures = list(dict.fromkeys([*base.not_restored, *row.failures]))
        return replace(
            base, entries=entries, checksums=checksums, constants=constants, not_restored=failures, missing=missing
        )

    def load(self, export: Export, checks: RecoveryChecks) -> None:
        """Put the state of another process in place, compare the live objects with it, and record the outcome."""
        problems = list(export.not_restored)
        if export.missing:
            problems.append(f"each rank's own value of {summarize_names(export.missing)}")
        if (tracker := self.tracker) is not None:
            with self._guard():
                if names := self._load_and_compare(tracker, export):
                    problems.append(summarize_names(names))
        self._inherited = problems
        self.report(replace(export, not_restored=problems), checks)

    def pack_counters(self) -> bytes:
        """Return a row with only the tiny entries as they are now, for `preview`. This may wait for the device."""
        if (tracker := self.tracker) is not None:
            with self._guard():
                tracker.find_changes(is_full=False)
                entries, _ = tracker.encode(at_sync_point=False, abridge=True)
                values = {key: entry for key, entry in entries.items() if _is_tiny(entry)}
                tensors = [tensor.cpu().contiguous() for entry in values.values() for tensor in entry.tensors]
                return _Row(dict.fromkeys(entries, ""), values, []).encode(tensors)
        return b""

    def preview(self, export: Export, row: bytes) -> None:
        """Approximate the state at an earlier `row`, with the export's values where it has none. Nothing is checked."""
        if (tracker := self.tracker) is not None and row:
            with self._guard():
                earlier = _Row.decode(row)
                later = {key: entry for key, entry in export.entries.items() if key in earlier.checksums}
                tracker.load(later | earlier.values, {})

    def report(self, export: Export, checks: RecoveryChecks) -> None:
        """Record what a restored or rolled back state lacks."""
        unchecked = export.unchecked if self.tracker is not None else self.export(at_sync_point=False).unchecked
        for problem in export.not_restored:
            checks.add_not_restored(problem)
        for description in unchecked:
            checks.add_unchecked(description)
        if not export.not_restored and not unchecked:
            checks.add_passed(Check.OTHER_STATE)

    def _load_and_compare(self, tracker: StateTracker, export: Export) -> list[str]:
        def list_other_constants() -> list[str]:
            own = self._list_constants()
            return [path for path, checksum in export.checksums.items() if own.get(path, checksum) != checksum]

        constants = {path: export.constants[path] for path in list_other_constants() if path in export.constants}
        names = tracker.load(export.entries, constants)
        live, _ = tracker.encode(at_sync_point=False, keys=export.entries.keys() & tracker.keys)
        differing = [
            key for key, entry in live.items() if key != MODES and not _has_same_tensors(entry, export.entries[key])
        ]
        return [*names, *map(tracker.describe, [*differing, *list_other_constants()])]


def _is_tiny(entry: Encoded) -> bool:
    return not entry.is_abridged and len(entry.text) <= _TINY_TEXT and entry.nbytes - len(entry.text) <= _TINY_BYTES


def _has_same_tensors(first: Encoded, second: Encoded) -> bool:
    return list(map(digest_tensor, first.tensors)) == list(map(digest_tensor, second.tensors))
