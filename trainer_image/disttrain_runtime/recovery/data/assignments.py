"""`Assignments` carries what training gives to the objects of a loader, such as other transforms or sampling weights.

An object is left alone if loading itself changes it, because its members are then a cache or a position. That is
observed in full in the first load of each epoch, and for replaced members in every load. Streams are always left alone.

An epoch depends on two versions: the sampler and the workers read the members when the epoch starts, and a dataset
without workers reads them for each batch. `DataRecorder` therefore puts back the former before it opens the loader,
and the later changes after the first batch.
"""

from __future__ import annotations

import copy
import threading
import weakref
from collections.abc import MutableMapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
import xxhash
from torch import nn
from torch.utils.data import DataLoader, Sampler
from torch.utils.weak import WeakIdKeyDictionary

from disttrain_runtime.rank import training_start
from disttrain_runtime.recovery.data.attributes import list_fixed_parts
from disttrain_runtime.recovery.data.digests import digest_contents
from disttrain_runtime.recovery.rank_state import from_bytes, join_parts, split_parts, to_bytes
from disttrain_runtime.recovery.tracking.contents import read_contents
from disttrain_runtime.recovery.tracking.encoding import Decoder, Encoded, Encoder
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import Kind, classify_type, copy_items, list_values, replace_items
from disttrain_runtime.torch_compat.tensors import get_version

_MAX_BYTES = 16 * 1024 * 1024
_MAX_NUMBERS = 1_000_000
_MAX_WATCHED_NUMBERS = 65_536
_MAX_ITEMS = 256
"""A longer container of anything but numbers holds samples."""
_NUMBERS = (int, float)


class Member(NamedTuple):
    """The value of an attribute.

    Attributes:
        digest: By this, another process compares its own value. It leaves out the states of generators.
        data: The encoded value, or nothing if it cannot be copied.
        is_replaced: Whether it is another object than before. Otherwise it has changed in place.
    """

    digest: int
    data: bytes = b""
    is_replaced: bool = True


@dataclass(slots=True)
class _Owner:
    """An object. `earlier` and `recent` have `Member.is_replaced` for the changes before and in this epoch."""

    reference: weakref.ref[Any]
    seen: dict[str, tuple[int, object]]
    earlier: dict[str, bool] = field(default_factory=dict)
    recent: dict[str, bool] = field(default_factory=dict)
    counters: set[str] = field(default_factory=set)
    is_cache: bool = False

    def copy(self) -> _Owner:
        return replace(self, earlier=dict(self.earlier), recent=dict(self.recent))

    @property
    def attributes(self) -> dict[str, Any]:
        """The members, unless the object is gone or is left alone."""
        return {} if self.is_cache else getattr(self.reference(), "__dict__", {})

    def note_loaded(self, name: str, value: object) -> None:
        """Note that loading has changed a member."""
        if type(value) in _NUMBERS:
            self.counters.add(name)
        else:
            self.is_cache = True


_last_seen: MutableMapping[Any, _Owner] = WeakIdKeyDictionary()
"""The history of each object, for a script that creates a new loader over the same dataset in each epoch."""


class Assignments:
    """The members that have changed outside of loading, in the objects that are reachable from one loader."""

    def __init__(self) -> None:
        self._owners: dict[str, _Owner] = {}
        self._has_persistent_workers = False
        self._at_start: dict[str, Member] = {}
        self._latest: dict[str, Member] = {}
        self._before_load: list[tuple[_Owner, list[int]]] = []

    def fork(self) -> Assignments:
        """Return a copy for a further pass over the loader, which may overlap with the current one."""
        other = copy.copy(self)
        other._owners = {path: owner.copy() for path, owner in self._owners.items()}
        return other

    def scan(self, loader: object, *, has_loaded: bool = False) -> None:
        """Note what has changed since the last call. With `has_loaded`, only the loader has run in between."""
        known, self._owners = self._owners, {}
        for path, value in list_fixed_parts(loader).items():
            with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
                if isinstance(value, DataLoader):
                    self._has_persistent_workers |= vars(value).get("persistent_workers", False)
                    continue
                seen = {name: _identify(member) for name, member in vars(value).items()}
                if (owner := known.get(path)) is None or owner.reference() is not value:
                    owner = _last_seen[value].copy() if value in _last_seen else _Owner(weakref.ref(value), seen)
                for name in [name for name in seen if seen[name] != owner.seen.get(name)]:
                    if not (has_loaded or training_start.has_stepped):
                        continue  # Each process makes its own set-up, which an edit may change.
                    if has_loaded:
                        owner.note_loaded(name, vars(value)[name])
                    else:
                        is_replaced = name not in owner.seen or seen[name][0] != owner.seen[name][0]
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
        self._before_load = []

    def start_epoch(self, loader: object) -> None:
        """Copy the members that have changed so far."""
        self.scan(loader)
        for owner in self._owners.values():
            owner.earlier |= {name: flag or owner.earlier.get(name, False) for name, flag in owner.recent.items()}
            owner.recent = {}
        self._at_start = self._read(is_recent=False)

    def capture(self, loader: object) -> list[Any]:
        """Return values for `encode_state` and `load`. Without a loader, they are the last known ones."""
        # A thread that loads ahead takes a record for every batch, and may not see the objects at rest.
        if loader is not None and threading.current_thread() is threading.main_thread():
            self.scan(loader)
            self._latest = self._read(is_recent=True)
        return [{key: tuple(each) for key, each in members.items()} for members in (self._at_start, self._latest)]

    def load(self, saved: list[Any] | None) -> None:
        """Take over the result of `capture`, or forget all values."""
        saved = saved or [{}, {}]
        self._at_start, self._latest = ({key: Member(*each[key]) for key in each} for each in saved)

    def _read(self, *, is_recent: bool) -> dict[str, Member]:
        members = {}
        for path, owner in self._owners.items():
            attributes = owner.attributes
            names = ((owner.earlier | owner.recent).keys() & attributes.keys()) - owner.counters
            # `LoaderAttributes` restores the numbers of an object whose other members stay.
            if all(type(attributes[name]) in _NUMBERS for name in names):
                continue
            for name, is_replaced in (owner.recent if is_recent else owner.earlier).items():
                if name in names and (member := _encode(attributes[name])):
                    members[f"{path}.{name}"] = member._replace(is_replaced=is_replaced)
        return members

    def restore(self, loader: object, *, is_start: bool) -> list[str]:
        """Put back the members at the start of the epoch or the later ones, and return the paths of any that differ."""
        lost = []
        self.scan(loader)
        for key, saved in sorted((self._at_start if is_start else self._latest).items()):
            path, _, name = key.rpartition(".")
            if (owner := self._owners.get(path)) is None or (value := owner.reference()) is None:
                continue
            (owner.earlier if is_start else owner.recent)[name] = saved.is_replaced
            # Persistent workers have copied the dataset before any of this was assigned.
            if is_start and self._has_persistent_workers and not isinstance(value, Sampler):
                self._latest.setdefault(key, saved)
                continue
            # The script may have made the same assignment again, and other variables may refer to that value.
            if (live := _encode(vars(value).get(name))) and live.digest == saved.digest:
                continue
            if live:  # The epoch may have to be opened once more.
                self._at_start.setdefault(key, live._replace(is_replaced=saved.is_replaced))
            if not _assign(vars(value), name, saved):
                lost.append(key.lstrip("."))
                self._latest.setdefault(key, saved)  # The script may still assign it on its way to the position.
            owner.seen[name] = _identify(vars(value).get(name))
            self.scan(loader)  # The next member may belong to the new value.
        return lost


def _identify(value: Any) -> tuple[int, object]:
    """Return what changes when a member is replaced, and what does when it is changed in place. Neither holds it."""
    kind = classify_type(type(value))
    if type(value) in (bool, int, float, str):
        return hash(value if value == value else None), None  # The hash of NaN depends on the object.
    if kind is Kind.TENSOR:
        return id(value), value.is_inference() or get_version(value)
    if kind is Kind.ARRAY and value.nbytes <= _MAX_BYTES and not value.dtype.hasobject:
        is_buffer = value.flags.c_contiguous and value.dtype.kind in "biuf"
        return id(value), xxhash.xxh3_64_intdigest(value if is_buffer else value.tobytes())
    if kind is Kind.CONTAINER and _is_short(value, _MAX_WATCHED_NUMBERS):
        return id(value), hash(tuple(map(id, list_values(value))))
    return id(value), kind is Kind.CONTAINER and len(value)


def _is_short(container: Any, max_numbers: int) -> bool:
    has_numbers = type(container) is list and bool(container) and type(container[0]) in _NUMBERS
    return len(container) <= (max_numbers if has_numbers else _MAX_ITEMS)


def _encode(value: Any) -> Member | None:
    """Return None for something that is restored by other means, or that each process creates itself, as a file is."""
    kind = classify_type(type(value))
    if kind is Kind.GENERATOR or (kind is Kind.CONTAINER and not _is_short(value, _MAX_NUMBERS)):
        return None
    with suppress(Exception):
        # Abridging keeps an object with a long table of samples from being encoded in full.
        is_flat = kind is Kind.CONTAINER and len(value) > _MAX_ITEMS
        encoded = Encoder(ObjectGraph({}, {}), _read_without_generators, abridge=not is_flat).encode("", value)
        if any(isinstance(each, nn.Parameter) for each in encoded.sources.values()):
            return None  # A copy would no longer follow the model.
        if not encoded.is_abridged and encoded.nbytes <= _MAX_BYTES and all(each.is_cpu for each in encoded.tensors):
            complete = Encoder(ObjectGraph({}, {}), read_contents).encode("", value)
            data = join_parts(complete.text.encode(), *map(to_bytes, complete.tensors))
            return Member(digest_contents([encoded.text, *encoded.tensors]), data)
        if kind in (Kind.TENSOR, Kind.ARRAY):
            return Member(digest_contents(value))
    parts = list_fixed_parts(value).values() if callable(value) or kind is Kind.CONTAINER else ()
    names = [getattr(part, "__qualname__", type(part).__qualname__) for part in parts if callable(part)]
    return Member(digest_contents(names)) if names else None


def _read_without_generators(value: Any) -> Any:
    return None if classify_type(type(value)) is Kind.GENERATOR else read_contents(value)


def _assign(attributes: dict[str, Any], name: str, member: Member) -> bool:
    """Decode a member, and return whether that has worked."""
    with suppress(Exception):  # It may have no data, or an edit may have removed its class.
        text, *tensors = split_parts(member.data)
        decoder = Decoder(ObjectGraph({}, {}), torch.device("cpu"), {})
        new = decoder.decode("", Encoded(text.decode(), list(map(from_bytes, tensors))))
        live: Any = attributes.get(name)
        kind = classify_type(type(new)) if type(new) is type(live) and not member.is_replaced else None
        if kind is Kind.CONTAINER:
            replace_items(live, copy_items(new))
        elif kind in (Kind.TENSOR, Kind.ARRAY) and (live.shape, live.dtype) == (new.shape, new.dtype):
            live[...] = new
        else:
            attributes[name] = new
        return True
    return False
