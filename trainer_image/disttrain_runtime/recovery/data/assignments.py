"""`Assignments` carries what training gives to the objects of a loader, such as other transforms or sampling weights.

An object is left alone if loading itself changes it, because its members are then a cache or a position. That is
observed in full in the first load of each epoch, and for replaced members in every load. Streams are always left alone.

An epoch depends on two versions: the sampler and the workers read the members when the epoch starts, and a dataset
without workers reads them for each batch. `DataRecorder` therefore puts back the former before it opens the loader,
and the later changes after the first batch.

A table that training has created is carried too, because a script that computes it again has other weights by then.

After a resize, an assignment may hold one rank's share of the data. It is then only repeated for a member whose first
value is the same as in the process that has made it.
"""

from __future__ import annotations

import copy
import logging
import threading
import weakref
from collections.abc import Collection, MutableMapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count, islice
from typing import Any, NamedTuple

import torch
import xxhash
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Sampler
from torch.utils.weak import WeakIdKeyDictionary

from disttrain_runtime.rank import training_start
from disttrain_runtime.rank.checks import Deviation, RecoveryChecks
from disttrain_runtime.recovery.data.attributes import list_parts
from disttrain_runtime.recovery.data.digests import digest_contents
from disttrain_runtime.recovery.state.rank_state import from_bytes, join_parts, split_parts, to_bytes
from disttrain_runtime.recovery.tracking import tables
from disttrain_runtime.recovery.tracking.contents import read_contents
from disttrain_runtime.recovery.tracking.credentials import encrypt_text
from disttrain_runtime.recovery.tracking.decoding import Decoder
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import Kind, classify_type, copy_items, list_values, replace_items
from disttrain_runtime.recovery.tracking.outputs import fill_placeholders
from disttrain_runtime.recovery.tracking.shares import digest_sample
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.torch_compat.tensors import get_version

logger = logging.getLogger(__name__)

_MAX_BYTES = 16 * 1024 * 1024
_MAX_NUMBERS = 1_000_000
_MAX_WATCHED_NUMBERS = 65_536
_MAX_ITEMS = 256
"""A longer container of anything but numbers holds samples."""
_MAX_SAMPLED_ITEMS = 8
_NUMBERS = (int, float)
_ROWS = "rows()"
"""The name of the member that stands for all rows of a table."""


class Member(NamedTuple):
    """The value of an attribute.

    Attributes:
        digest: By this, another process compares its own value. It leaves out the states of generators.
        data: The encoded value, or nothing if it cannot be copied.
        is_replaced: Whether it is another object than before. Otherwise it has changed in place.
        origin: The result of `digest_sample` for its first value, or 0 if that is unknown.
    """

    digest: int
    data: bytes = b""
    is_replaced: bool = True
    origin: int = 0


@dataclass(slots=True)
class _Owner:
    """An object. `earlier` and `recent` have `Member.is_replaced` for the changes before and in this epoch."""

    reference: weakref.ref[Any]
    seen: dict[str, tuple[int, object]]
    origins: dict[str, int]
    earlier: dict[str, bool] = field(default_factory=dict)
    recent: dict[str, bool] = field(default_factory=dict)
    counters: set[str] = field(default_factory=set)
    is_cache: bool = False
    is_from_training: bool = False

    def copy(self) -> _Owner:
        return replace(self, earlier=dict(self.earlier), recent=dict(self.recent))

    @property
    def attributes(self) -> dict[str, Any]:
        """The members, unless the object is gone or is left alone."""
        return {} if self.is_cache else getattr(self.reference(), "__dict__", {})

    def get_origin(self, name: str) -> int:
        """Return the value for `Member.origin`. A member that training adds counts as None before."""
        return self.origins.get(name) or digest_sample(None)

    def note_loaded(self, name: str, value: object) -> None:
        """Note that loading has changed a member."""
        if type(value) in _NUMBERS:
            self.counters.add(name)
        else:
            self.is_cache = True


_last_seen: MutableMapping[Any, _Owner] = WeakIdKeyDictionary()
"""The history of each object, for a script that creates a new loader over the same dataset in each epoch."""
_serials: dict[int, int] = {}
_next_serial = count()


class Assignments:
    """The members that have changed outside of loading, in the objects that are reachable from one loader.

    Attributes:
        is_newer_than_load: Whether training may have assigned something since the last batch was loaded.
        has_written: Whether `restore` has changed a member since `load`.
    """

    def __init__(self) -> None:
        self._owners: dict[str, _Owner] = {}
        self._has_persistent_workers = False
        self._at_start: dict[str, Member] = {}
        self._latest: dict[str, Member] = {}
        self._replaced: dict[str, Member] = {}
        """The values of the set-up that `restore` has overwritten, with which the interrupted epoch has started."""
        self._before_load: list[tuple[_Owner, list[int]]] = []
        self._has_news = self._is_resharded = self.is_newer_than_load = self.has_written = False
        self._lost: list[str] = []
        self._dropped: list[str] = []

    def fork(self) -> Assignments:
        """Return a copy for a further pass over the loader, which may overlap with the current one."""
        other = copy.copy(self)
        other._owners = {path: owner.copy() for path, owner in self._owners.items()}
        return other

    def scan(self, loader: object, *, has_loaded: bool = False) -> None:
        """Note what has changed since the last call. With `has_loaded`, only the loader has run in between."""
        known, self._owners = self._owners, {}
        for path, value in _list_fixed_parts(loader).items():
            with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
                if isinstance(value, DataLoader):
                    self._has_persistent_workers |= vars(value).get("persistent_workers", False)
                    continue
                members = _list_members(vars(value))
                seen = {name: _identify(member) for name, member in members.items()}
                if (owner := known.get(path)) is None or owner.reference() is not value:
                    owner = _last_seen[value].copy() if value in _last_seen else _create_owner(value, seen)
                for name in [name for name in seen if seen[name] != owner.seen.get(name)]:
                    if not (has_loaded or training_start.has_stepped):
                        continue  # Each process makes its own set-up, which an edit may change.
                    is_replaced = name not in owner.seen or seen[name][0] != owner.seen[name][0]
                    if has_loaded:
                        owner.note_loaded(name, members[name])
                    elif name in vars(value) or not is_replaced:  # A replaced item is a change of its container.
                        # `LoaderAttributes` records a number with each load once it has changed.
                        is_recorded = type(members[name]) in _NUMBERS and name in owner.recent
                        self._has_news |= not (is_recorded or owner.is_cache or name in owner.counters)
                        owner.recent[name] = is_replaced or owner.recent.get(name, False)
                owner.seen = seen
                self._owners[path] = _last_seen[value] = owner

    def begin_load(self) -> None:
        """Prepare for `end_load`. Unlike `scan`, both are cheap enough for every batch."""
        # Beside a thread that loads ahead, training may assign at the same time.
        owners = self._owners.values() if threading.current_thread() is threading.main_thread() else ()
        self._before_load = [(owner, list(map(id, owner.attributes.values()))) for owner in owners]

    def end_load(self) -> None:
        """Note the members that have been replaced since `begin_load`, such as the shard in memory."""
        for owner, before in self._before_load:
            if list(map(id, (attributes := owner.attributes).values())) == before:
                continue
            for index, (name, value) in enumerate(list(attributes.items())):
                is_new = id(value) not in before[index : index + 1] and name not in owner.counters
                if is_new and _identify(value) != owner.seen.get(name):
                    owner.note_loaded(name, value)
        self._before_load, self._has_news = [], False

    def start_epoch(self, loader: object) -> None:
        """Copy the members that have changed so far."""
        self.scan(loader)
        for owner in self._owners.values():
            owner.earlier |= {name: flag or owner.earlier.get(name, False) for name, flag in owner.recent.items()}
            owner.recent = {}
        self._at_start, self._replaced = self._read(is_recent=False), {}
        for path, table in self._list_new_tables().items():
            if path not in self._at_start and (member := _encode_rows(table)):
                self._at_start[f"{path}.{_ROWS}"] = member

    def _list_new_tables(self) -> dict[str, Any]:
        caches = tuple(f"{path}." for path, owner in self._owners.items() if owner.is_cache)
        parts = {path: owner.reference() for path, owner in self._owners.items() if owner.is_from_training}
        return {path: part for path, part in parts.items() if _is_new_table(part) and not path.startswith(caches)}

    def _restore_rows(self, path: str, saved: Member) -> None:
        """Leave a table of the set-up to its variable, and a rank's own share after a resize to the script."""
        if self._is_resharded or not _is_new_table(table := self._owners[path].reference()):
            return
        self._owners[path].is_from_training = True
        if (live := _encode_rows(table)) is None or live.digest != saved.digest:
            try:
                tables.replace_rows(table, tables.get_current().build(*_decode(saved.data)[0]))
                self.has_written = True
            except Exception:  # An edit may have changed the datasets of the set-up. The batches then decide.
                logger.warning("the rows of the loader's %s cannot be restored", path.lstrip("."), exc_info=True)

    @property
    def has_recent(self) -> bool:
        """Whether the last `capture` has found an assignment of this epoch."""
        return bool(self._latest)

    def capture(self, loader: object) -> list[Any]:
        """Return values for `encode_state` and `load`. Without a loader, they are the last known ones."""
        # A thread that loads ahead takes a record for every batch, and may not see the objects at rest.
        if loader is not None and threading.current_thread() is threading.main_thread():
            self.scan(loader)
            self._latest = self._read(is_recent=True)
        saved = [{key: tuple(each) for key, each in members.items()} for members in (self._at_start, self._latest)]
        return [*saved, self._has_news and bool(self._latest)]

    def load(self, saved: list[Any] | None, *, is_resharded: bool = False) -> None:
        """Take over the result of `capture`, or forget all values. Each rank may now have another share of the data."""
        saved = saved or [{}, {}]
        self._at_start, self._latest = ({key: Member(*each[key]) for key in each} for each in saved[:2])
        self._at_start = self._replaced | self._at_start
        self.is_newer_than_load, self._is_resharded = any(saved[2:]), is_resharded
        self.has_written, self._dropped = False, []

    def _read(self, *, is_recent: bool) -> dict[str, Member]:
        members = {}
        for path, owner in self._owners.items():
            changes = owner.recent if is_recent else owner.earlier
            live = _list_members(owner.attributes) if changes else {}
            for name in (changes.keys() & live.keys()) - owner.counters:
                # The script usually has a variable for a large item, through which that is restored later.
                if (member := _encode(live[name], name)) and (member.data or name in owner.attributes):
                    member = member._replace(is_replaced=changes[name], origin=owner.get_origin(name))
                    members[f"{path}.{name}"] = member
        return members

    def restore(self, loader: object, *, is_start: bool) -> Collection[str]:
        """Put back the members at the start of the epoch or the later ones, and return their paths."""
        self._lost = []
        self.scan(loader)
        members = self._at_start if is_start else self._latest
        for key, saved in sorted(members.items()):
            path, _, name = key.rpartition(".")
            if (owner := self._owners.get(path)) is None or (value := owner.reference()) is None:
                continue
            if name == _ROWS:
                self._restore_rows(path, saved)
                continue
            live = _encode(_list_members(vars(value)).get(name), name)
            # The script may have made the same assignment again, and other variables may refer to that value.
            is_equal = live is not None and live.digest == saved.digest
            if self._is_resharded and not is_equal and saved.origin != owner.get_origin(name):
                self._dropped.append(key.lstrip("."))
                del members[key]
                continue
            (owner.earlier if is_start else owner.recent)[name] = saved.is_replaced
            owner.origins[name] = saved.origin or owner.get_origin(name)
            owner.counters.discard(name)
            # Persistent workers have copied the dataset before any of this was assigned.
            if is_start and self._has_persistent_workers and not isinstance(value, Sampler):
                self._latest.setdefault(key, saved)
            elif not is_equal:
                self.has_written = True
                if live and key not in self._at_start:  # The epoch may have to be opened once more.
                    self._at_start[key] = saved._replace(digest=live.digest, data=live.data)
                    self._replaced = self._replaced | {key: self._at_start[key]}
                if not _assign(vars(value), name, saved):
                    self._lost.append(key.lstrip("."))
                    self._latest.setdefault(key, saved)  # The script may still assign it on its way to the position.
                owner.seen[name] = _identify(_list_members(vars(value)).get(name))
                self.scan(loader)  # The next member may belong to the new value.
        return members.keys()

    def finish_restore(self, loader: object, checks: RecoveryChecks) -> None:
        """Put back the latest members, and report those that differ."""
        self.restore(loader, is_start=False)
        self._has_news = self.is_newer_than_load
        if self._lost:
            checks.add_not_restored(f"what training has assigned to the loader's {summarize_names(self._lost)}")
        if names := summarize_names(sorted(set(self._dropped))):
            lost = f"what training has assigned to the loader's {names}, which may depend on the number of ranks"
            checks.add_not_restored(lost, kind=Deviation.CHOSEN)


def _is_stream(value: Any) -> bool:
    return IterableDataset in type(value).__mro__


def _list_fixed_parts(root: object) -> dict[str, Any]:
    return {path: part for path, part in list_parts(root, _is_stream).items() if not _is_stream(part)}


def _list_members(attributes: dict[str, Any]) -> dict[str, Any]:
    """Add the tensors and arrays in short tuples and lists, such as the labels of a `TensorDataset`."""
    return attributes | {
        f"{name}[{index}]": item
        for name, value in attributes.items()
        if type(value) in (tuple, list) and len(value) <= _MAX_SAMPLED_ITEMS
        for index, item in enumerate(value)
        if classify_type(type(item)) in (Kind.TENSOR, Kind.ARRAY)
    }


def _create_owner(value: Any, seen: dict[str, tuple[int, object]]) -> _Owner:
    origins = {name: digest_sample(member) for name, member in _list_members(vars(value)).items()}
    return _Owner(weakref.ref(value), seen, origins, is_from_training=training_start.has_stepped)


def _identify(value: Any, depth: int = 0) -> tuple[int, object]:
    """Return what changes when a member is replaced, and what does when it is changed in place. Neither holds it."""
    if type(value) in (bool, int, float, str):
        return hash(value if value == value else None), None  # The hash of NaN depends on the object.
    kind = classify_type(type(value))
    if kind in (Kind.CONTAINER, Kind.TUPLE):
        is_read = not depth and _is_short(value, _MAX_WATCHED_NUMBERS)
        items = tuple(islice(list_values(value), None if is_read else _MAX_SAMPLED_ITEMS * (depth < 2)))
        if not set(map(type, items)) <= {*_NUMBERS}:
            items = tuple(_identify(item, depth + 1) for item in items)
        return id(value), (len(value), hash(items))
    identity = _get_serial(value)
    if kind is Kind.TENSOR and not depth:
        return identity, value.is_inference() or get_version(value)
    if kind is Kind.ARRAY and not depth and value.nbytes <= _MAX_BYTES and not value.dtype.hasobject:
        is_buffer = value.flags.c_contiguous and value.dtype.kind in "biuf"
        return identity, xxhash.xxh3_64_intdigest(value if is_buffer else value.tobytes())
    return identity, None


def _get_serial(value: Any) -> int:
    """Return a number for an object. Its `id` would not do, because a later value often gets the same address."""
    if not type(value).__weakrefoffset__ or issubclass(type(value), nn.Parameter):  # torch could no longer swap it.
        return id(value)
    if id(value) not in _serials:
        weakref.finalize(value, _serials.pop, id(value), None)
        _serials[id(value)] = next(_next_serial)
    return _serials[id(value)]


def _is_short(container: Any, max_numbers: int) -> bool:
    has_numbers = type(container) is list and bool(container) and type(container[0]) in _NUMBERS
    return len(container) <= (max_numbers if has_numbers else _MAX_ITEMS)


def _encode(value: Any, name: str) -> Member | None:
    """Return None for something that is restored by other means, or that each process creates itself, as a file is."""
    kind = classify_type(type(value))
    if kind is Kind.GENERATOR or (kind is Kind.CONTAINER and not _is_short(value, _MAX_NUMBERS)):
        return None
    with suppress(Exception):
        # Abridging keeps an object with a long table of samples from being encoded in full.
        is_flat = tables.is_table(value) or (kind is Kind.CONTAINER and len(value) > _MAX_ITEMS)
        encoded = Encoder(_create_graph(), _read_without_generators, abridge=not is_flat).encode("", value)
        if any(isinstance(each, nn.Parameter) for each in encoded.sources.values()):
            return None  # A copy would no longer follow the model.
        if not encoded.is_abridged and encoded.nbytes <= _MAX_BYTES and all(each.is_cpu for each in encoded.tensors):
            data = _join(Encoder(_create_graph(), read_contents).encode("", value), name)
            return Member(digest_contents([encrypt_text(encoded.text, name), *encoded.tensors]), data)
        if kind in (Kind.TENSOR, Kind.ARRAY):
            return Member(digest_contents(value))
    parts = _list_fixed_parts(value).values() if callable(value) or kind is Kind.CONTAINER else ()
    names = [getattr(part, "__qualname__", type(part).__qualname__) for part in parts if callable(part)]
    return Member(digest_contents(names)) if names else None


def _is_new_table(table: Any) -> bool:
    return tables.is_table(table) and not (tables.is_splits(table) or tables.get_current().is_initial(table))


def _encode_rows(table: Any) -> Member | None:
    """Return None for a table that is too large, or that has cells without a copy."""
    with suppress(Exception):
        if tables.get_current().is_small(table):
            parts = tables.get_current().describe(table, has_format=False)
            data = _join(Encoder(_create_graph(), read_contents).encode("", parts), _ROWS)
            return Member(digest_contents(data), data)
    return None


def _create_graph() -> ObjectGraph:
    graph = ObjectGraph({}, {})
    graph.tables = tables.get_current()
    return graph


def _join(encoded: Encoded, name: str) -> bytes:
    return join_parts(encrypt_text(encoded.text, name).encode(), *map(to_bytes, encoded.tensors))


def _decode(data: bytes) -> tuple[Any, bool]:
    """Return the value in a result of `_join`, and whether it has placeholders."""
    text, *tensors = split_parts(data)
    decoder = Decoder(_create_graph(), torch.device("cpu"), {})
    return decoder.decode("", Encoded(text.decode(), list(map(from_bytes, tensors)))), decoder.has_outputs


def _read_without_generators(value: Any) -> Any:
    return None if classify_type(type(value)) is Kind.GENERATOR else read_contents(value)


def _assign(attributes: dict[str, Any], name: str, member: Member) -> bool:
    """Decode a member, and return whether that has worked."""
    with suppress(Exception):  # It may have no data, or an edit may have removed its class.
        new, has_outputs = _decode(member.data)
        live: Any = _list_members(attributes).get(name)
        if has_outputs:  # These are the credentials of an earlier job.
            new, _ = fill_placeholders(new, live, ())
        kind = classify_type(type(new)) if type(new) is type(live) and not member.is_replaced else None
        if kind is Kind.CONTAINER:
            replace_items(live, copy_items(new))
        elif kind in (Kind.TENSOR, Kind.ARRAY) and (live.shape, live.dtype) == (new.shape, new.dtype):
            live[...] = new
        elif name.endswith("]"):  # An item can only be changed in place.
            return False
        else:
            attributes[name] = new
        return True
    return False
