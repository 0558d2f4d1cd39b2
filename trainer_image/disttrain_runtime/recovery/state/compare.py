"""`Comparison` finds what training has changed and no carrier has, whichever library defines the object.

It takes a digest of each attribute and of the body of every reachable object when the set-up ends. A state stores the
digests of those that have changed since and that no carrier has, and the next process compares its own objects with
them. They agree only if something else has restored them, such as `Bodies` or a hook of the framework. `exempt` has the
one table of the objects that may differ. It cannot list every cache, so a difference inside a library is only a doubt.

A snapshot reads little, because an object is not hashed again while it refers to the very same objects.
"""

from __future__ import annotations

import enum
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.utils.data import IterableDataset

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.state import reading, samples
from disttrain_runtime.recovery.state.bodies import Bodies
from disttrain_runtime.recovery.state.carriers.base import classify_part
from disttrain_runtime.recovery.state.places import PIPELINE, Place, Walk, serves_process
from disttrain_runtime.recovery.state.reading import BODY, REDUCTION, Digester, UnreadableError
from disttrain_runtime.recovery.tracking import plain, tables
from disttrain_runtime.recovery.tracking.classes import get_table, has_native_state, is_service
from disttrain_runtime.recovery.tracking.credentials import seal_digest
from disttrain_runtime.recovery.tracking.encoding import Encoded
from disttrain_runtime.recovery.tracking.graph import MISSING, ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import CONTAINERS, Kind, classify_type
from disttrain_runtime.recovery.tracking.shares import digest_sample
from disttrain_runtime.serialization.digests import summarize_names

Claims = Collection[tuple[int, str | None]]
"""What the carriers have: the ID of an object or of its `__dict__`, and one of its attributes or None for its body."""
_QUICK_SECONDS, _SLOW_SECONDS = 0.001, 0.02
_MAX_TIME_FRACTION = 0.002
"""The unchanged objects that are not quick to read get this fraction of the time, if they are slow together."""
_UNSET = (None, Digester({}).digest(None))
"""The initial digests of an attribute that the set-up has not given a value."""


class _Rule(enum.Enum):
    """When a stored digest must be matched. The values are stored."""

    STATE = "state"
    """It is no cache. Either its class gives it to pickle, or the script holds it and keeps changing it in place."""
    LOADED = "loaded"
    """The load must restore it, unless it is a cache."""
    PREPARED = "prepared"
    """It has changed only once, in the first step or from no value. The next process may do the same on first use."""
    NUMBERS = "numbers"
    """It is a numeric member of a dataset, which the script may compute again on its way to the position."""
    TABLE = "table"
    """It has replaced a table of the set-up, and has no copy. The script may build it again on its way."""
    RECORDS = "records"
    """It is another container in a dataset. Loading may have changed its items too."""


_ENFORCED = frozenset({_Rule.STATE, _Rule.NUMBERS, _Rule.TABLE})
"""The rules under which a difference makes the state incomplete. Under the others, it is reported as unchecked."""
_DATA_RULES: dict[object, _Rule] = {samples.read_numbers: _Rule.NUMBERS, samples.read_records: _Rule.RECORDS}


class _Member(NamedTuple):
    """An attribute or the body of a place, with its present value."""

    place: Place
    name: str
    value: Any

    @property
    def key(self) -> str:
        return f"{self.place.path}={self.name}"

    @property
    def is_new_data(self) -> bool:
        """Whether it is a dataset or a sampler in a variable of the script. One that is large has no carrier."""
        is_stream = issubclass(type(self.value), IterableDataset)
        return self.name != BODY and plain.is_data(self.value) and not is_stream and self.place.has_own_members

    @property
    def description(self) -> str:
        return f"the changes to {self.place.name(self.name).removeprefix('__main__.')}"


class Comparison:
    """Create it when the set-up has ended. The arguments are those of `Walk` and `Bodies`.

    Attributes:
        expected: The stored digests that the objects of this process have not matched yet, by their keys.
    """

    def __init__(self, graph: ObjectGraph, is_restored: Callable[[object], bool], device: torch.device) -> None:
        self._bodies = Bodies(graph, device)
        self._large, self._tables = graph.data, graph.tables
        variables = ((scope, *item) for scope in graph.scopes.values() for item in scope.read().items())
        self._table_names = {scope.format_path(name) for scope, name, value in variables if tables.is_table(value)}
        """The variables that begin with a table. A loop keeps its own in one namespace, under these names."""
        self._is_restored = is_restored
        walk = self._walk = Walk(graph, is_restored)
        self._places, self._paths = walk.places, walk.paths
        self._unchecked: dict[Place, str] = {}
        self._first: dict[str, str] = {}
        """The first digest that was seen of each change, or an empty string once it has had another."""
        self._held: dict[str, tuple[str, object]] = {}
        """The last digest and value of each of the script's opaque objects. The digest is empty for `STATE`."""
        self._prepared: Collection[str] = ()
        """The keys of the changes that the first review has found."""
        self._num_reviews = self._step = 0
        self._has_same_data = True
        self.expected: dict[str, str] = {}
        for place in self._places:
            if place.due_at < math.inf:
                self._record(place)
            is_variable = place.path in graph.by_kind[Kind.FOREIGN]
            if is_variable and tables.is_frame(place.value) and not self._tables.is_small(place.value):
                self._unchecked[place] = f"{place.path} (only a few rows of a large frame are read)"

    def _record(self, place: Place) -> None:
        try:
            place.initial = {name: self._digest(_Member(place, name, v)) for name, v in place.read_members().items()}
        except UnreadableError:
            place.due_at = math.inf
            if (owner := place.parent) is not None and reading.has_own_reduction(owner.value):
                owner.read = reading.read_with_reduction
                self._walk.touch([owner])
                self._record(owner)
            else:
                self._unchecked[place] = f"{place.path} (its type {type(place.value).__name__} cannot be read)"
        except Exception as error:  # An object may fail in any way when it is read.
            place.due_at, self._unchecked[place] = math.inf, f"{place.path} (reading it raised {type(error).__name__})"

    def _digest(self, member: _Member, **options: bool) -> str:
        if member.name == BODY and tables.is_frame(member.value):
            is_read = not options and self._tables.is_small(member.value)
            return tables.digest_frame(member.value) if is_read else str(digest_sample(member.value))
        if member.is_new_data and id(member.value) not in self._paths:
            return str(digest_sample(member.value))
        digester = Digester({} if member.place.read in _DATA_RULES else self._paths, **options)
        return digester.digest_body(member.value) if member.name == BODY else digester.digest(member.value)

    def _digest_for_state(self, member: _Member) -> str:
        """Return a digest for another process. If it includes a string, it is keyed with the job's secret."""
        if member.place.read is samples.read_numbers:
            return samples.digest_numbers(member.value)
        numbers, full = (self._digest(member, is_portable=True, omits_text=flag) for flag in (True, False))
        return numbers if numbers == full else seal_digest(full)

    def _list_changes(self, claims: Claims, *, is_deep: bool) -> list[tuple[_Member, str]]:
        """Return each changed member that no carrier has, with its digest. A save needs `is_deep`."""
        now = time.monotonic()
        found: list[tuple[_Member, str]] = []
        idle: dict[Place, float] = {}
        for place in self._walk.list_touched():
            if place.due_at > now and not (is_deep and place.due_at < math.inf and _is_known_state(place.value)):
                continue
            began, changes = time.monotonic(), []
            with suppress(Exception):  # Another thread may be changing it.
                changes = [each for each in self._compare_members(place, claims) if self._is_state(place, claims)]
            earlier, place.seconds = place.seconds, time.monotonic() - began
            seconds = min(earlier, place.seconds)  # A single slow read may be a pause of the process.
            if not changes and seconds > _QUICK_SECONDS:
                idle[place] = seconds
            elif changes and seconds > _SLOW_SECONDS and place.read is samples.read_records:
                place.due_at, self._unchecked[place] = math.inf, changes[0][0].description
                continue
            found += [each for each in changes if each[0].name == REDUCTION and self._bodies.takes(place)] or changes
        if (seconds := sum(idle.values())) > _SLOW_SECONDS:
            for place in idle:
                place.due_at = max(place.due_at, now + seconds / _MAX_TIME_FRACTION)
        self._held = {member.key: self._held[member.key] for member, _ in found if member.key in self._held}
        return found

    def _compare_members(self, place: Place, claims: Claims) -> Iterator[tuple[_Member, str]]:
        members = place.read_members()
        owners = id(place.value), id(get_table(place.value)), id(place.scope and place.scope.owner)
        for name in members.keys() | place.initial.keys():
            member = _Member(place, name, value := members.get(name))
            # A carrier that watches the attributes decides about numbers and about the objects of the set-up.
            is_decided = place.scope and name != BODY and (reading.is_constant(value) or id(value) in self._paths)
            if is_decided or any((owner, name or None) in claims for owner in owners):
                continue
            is_position = issubclass(type(value), PIPELINE) and not member.is_new_data
            if name != BODY and (value is MISSING or is_position or self._is_restored(value)):
                continue
            if (digest := self._digest(member)) != place.initial.get(name) and not (name and _may_differ(member)):
                yield member, digest

    def _is_state(self, place: Place, claims: Claims) -> bool:
        """Return whether an object is still where it was, and is part of nothing that is carried or may differ."""
        each: Place | None = None if place.read in _DATA_RULES else place
        while each is not None:
            is_shallow = issubclass(type(each.value), CONTAINERS) and each.path not in self._large
            if ((id(each.value), None) in claims and not is_shallow) or not each.is_in_parent():
                return False
            if each.parent is not None and serves_process(each.value):  # It has connected or started a thread since.
                place.due_at = math.inf
                return False
            each = each.parent
        return True

    def _choose_rule(self, member: _Member, digest: str) -> _Rule:
        if member.place.read in _DATA_RULES:
            return _DATA_RULES[member.place.read]
        if member.is_new_data:  # The script may build it again on its way to the position.
            had_table = not self._table_names.isdisjoint([member.name, member.place.name(member.name)])
            return _Rule.TABLE if had_table and tables.is_table(member.value) else _Rule.PREPARED
        is_random = classify_part(type(member.value)) is Deviation.RANDOM  # Its loss only changes the random numbers.
        if _is_held_by_script(member) and not is_random:
            last, value = self._held.get(member.key, (digest, None))
            is_changing = value is member.value and last != digest
            self._held[member.key] = "" if is_changing else digest, member.value
            if is_changing:
                return _Rule.STATE
        if member.name == BODY and has_native_state(type(member.value)) and not is_random:
            return _Rule.STATE
        if self._first.setdefault(member.key, digest) != digest:
            self._first[member.key] = ""
            return _Rule.LOADED
        is_first_value = member.place.initial.get(member.name) in _UNSET
        is_from_first_step = member.key in self._prepared and self._num_reviews > 1
        return _Rule.PREPARED if is_first_value or is_from_first_step else _Rule.LOADED

    def review(self, step: int, claims: Claims) -> dict[str, Deviation]:
        """Describe the changes that a recovery from a step would lose, each with its kind."""
        self._num_reviews += step != self._step
        self._step = step
        changes = [each for each in self._list_changes(claims, is_deep=False) if not self._is_carried(each[0])]
        rules = [(member, self._choose_rule(member, digest)) for member, digest in changes]
        if self._num_reviews <= 1:
            self._prepared = {member.key for member, _ in rules}
            return {}
        kinds = {_Rule.STATE: Deviation.INCOMPLETE, _Rule.LOADED: Deviation.UNCERTAIN, _Rule.TABLE: Deviation.UNCERTAIN}
        return {member.description: kinds[rule] for member, rule in rules if rule in kinds}

    def _is_carried(self, member: _Member) -> bool:
        return member.name in (BODY, REDUCTION) and self._bodies.takes(member.place)

    def read_changes(self, claims: Claims) -> tuple[dict[str, str], dict[str, Encoded]]:
        """Return the digests and the bodies for a state. No digest lets anybody without the job's secret guess text."""
        digests, bodies = {}, {}
        for member, digest in self._list_changes(claims, is_deep=True):
            if self._is_carried(member) and (body := self._bodies.read(member.place, digest)):
                digests[member.key], bodies[member.key] = f"{_Rule.STATE.value} carried", body
                continue
            stored = "unreadable"
            with suppress(Exception):  # The next process then finds a difference.
                stored = self._digest_for_state(member)
            digests[member.key] = f"{self._choose_rule(member, digest).value} {stored}"
        return digests | self.expected, bodies

    def load(self, digests: Mapping[str, str], bodies: Mapping[str, Encoded]) -> None:
        """Take the result of another process's `read_changes`, after the other carriers have loaded their entries."""
        self.expected = dict(digests)
        for key, body in bodies.items():
            if (member := self._find_member(key, _Rule.STATE)) is not None and self._is_carried(member):
                with suppress(Exception):  # An object may refuse in any way, or ignore the state. It is then lost.
                    self._bodies.write(place := member.place, body)
                    if member.name in (each.name for each, _ in self._compare_members(place, ())):
                        del self.expected[key]

    def list_unchecked(self, claims: Claims) -> list[str]:
        """Describe the objects whose changes would not be noticed."""
        names = [
            name.removeprefix("__main__.") for each, name in self._unchecked.items() if self._is_state(each, claims)
        ]
        return [summarize_names(names)] if names else []

    def expect_samples(self, digests: Mapping[str, str] | None) -> None:
        """Add the digests of datasets that 0.7.0 has stored. With None, they may differ, as after a resize."""
        self._has_same_data = digests is not None
        if digests is None:
            rules = tuple(rule.value for rule in _DATA_RULES.values())
            self.expected = {key: each for key, each in self.expected.items() if not each.startswith(rules)}
        for path, digest in (digests or {}).items():
            self.expected["=".join(path.rsplit(".", 1))] = f"{_Rule.NUMBERS.value} {digest}"

    def compare(self, *, has_stepped: bool) -> tuple[dict[str, Deviation], list[str]]:
        """Look for the `expected` digests. Return the losses with their kinds, and descriptions of the doubts."""
        lost, doubts = {}, []
        expected, self.expected = self.expected, {}
        for key, stored in expected.items():
            name, _, saved = stored.partition(" ")
            if (member := self._find_member(key, rule := _Rule(name))) is None:
                continue
            with suppress(Exception):  # An object that can no longer be read differs.
                if self._digest_for_state(member) == saved:
                    continue
            if rule not in (_Rule.STATE, _Rule.LOADED) and not has_stepped:
                self.expected[key] = stored
            elif rule in _ENFORCED and not (rule is _Rule.TABLE and self._is_rebuilt(member)):
                lost[member.description] = Deviation.INCOMPLETE
            else:
                doubts.append(member.description)
        return lost, doubts

    def _is_rebuilt(self, member: _Member) -> bool:
        """Return whether the script has replaced a table again, which a resize or an edit may give other rows."""
        return not self._has_same_data and member.is_new_data and id(member.value) not in self._paths

    def _find_member(self, key: str, rule: _Rule) -> _Member | None:
        """Return None if an edit has removed the object, or the load has replaced it."""
        path, _, name = key.rpartition("=")
        is_data = rule in _DATA_RULES.values()
        for place in self._places:
            if place.path == path and _DATA_RULES.get(place.read) is (rule if is_data else None):
                return _Member(place, name, place.read_members().get(name)) if self._is_state(place, ()) else None
        return None


def _is_known_state(value: object) -> bool:
    """Return whether an object is no cache, so that each save must read it."""
    return has_native_state(type(value)) or tables.is_frame(value)


def _is_held_by_script(member: _Member) -> bool:
    """Return whether the script holds an object with a body, or one of a library that has no copy.

    Other means restore containers and iterators.
    """
    cls: type = type(member.value)
    is_own = member.place.is_own if member.name == BODY else member.place.has_own_members
    kind = classify_type(cls)
    is_library_object = kind is Kind.FOREIGN or (kind is Kind.RESOURCE and not _is_tool(member.value))
    is_opaque = (is_library_object and not is_service(cls)) or reading.find_native_base(cls) is not None
    return (
        is_own and is_opaque and not reading.is_constant(member.value) and not issubclass(cls, (*CONTAINERS, Iterator))
    )


def _is_tool(value: object) -> bool:
    """Return whether an object of Python or a framework keeps its data elsewhere, and only counts its own work.

    An archive or a meter for a block of code is a context manager, and a pipeline runs a model.
    """
    runs_model = any(issubclass(type(each), torch.nn.Module) for each in (get_table(value) or {}).values())
    return runs_model or hasattr(type(value), "__exit__")


def _may_differ(member: _Member) -> bool:
    """Return whether the new value of an attribute is exempt, or only mirrors an item of its dict."""
    place, name, value = member
    is_item = issubclass(type(place.value), dict) and place.read is reading.read_attributes and name in place.value
    return is_item or reading.may_differ(value) or serves_process(value)
