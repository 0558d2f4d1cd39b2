"""`CarriedState`: gives a new process the tracked state of the rank that it replaces."""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from functools import partial
from typing import Any

import torch
import xxhash
from torch import Tensor

from disttrain_runtime.errors import PeerGoneError, RecoveryError
from disttrain_runtime.rank.checks import Check, Deviation, RecoveryChecks
from disttrain_runtime.recovery.state.carriers.hooks import Hooks
from disttrain_runtime.recovery.state.carriers.streams import Positions
from disttrain_runtime.recovery.state.carriers.tensors import LARGE_BYTES
from disttrain_runtime.recovery.state.compare import Claims, Comparison
from disttrain_runtime.recovery.state.rank_state import from_bytes, join_parts, split_parts
from disttrain_runtime.recovery.tracking import plain
from disttrain_runtime.recovery.tracking.clocks import has_reading
from disttrain_runtime.recovery.tracking.contents import count_bytes
from disttrain_runtime.recovery.tracking.encoding import Encoded
from disttrain_runtime.recovery.tracking.kinds import Kind
from disttrain_runtime.recovery.tracking.library_generators import LibraryGenerators
from disttrain_runtime.recovery.tracking.optimizers import OptimizerState
from disttrain_runtime.recovery.tracking.outputs import OUTPUT_NAME
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.recovery.tracking.storage import SharedStorage
from disttrain_runtime.recovery.tracking.tracker import MISSING_FUNCTION, OWN_SHARE, Losses, StateTracker
from disttrain_runtime.serialization.digests import compute_checksums, digest_tensor, summarize_names
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.parts import flatten_to_bytes
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.torch_compat.ddp import list_hook_states
from disttrain_runtime.torch_compat.model_plan import list_model_members
from disttrain_runtime.torch_compat.modules import get_buffer_table

logger = logging.getLogger(__name__)

_ENCODED_FIELDS = ("entries", "constants", "bodies")
_TINY_BYTES = 256
_TINY_TEXT = 4096
"""An entry whose tensors and text are this small counts as a counter."""
_MAX_CONSTANT_BYTES = 16 * 1024 * 1024
"""The total size of the constants that are carried in case the script computes others when it runs again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Export:
    """The tracked state of one rank.

    Attributes:
        entries: The values that training has changed.
        checksums: The checksums of the constants, which are the tensors that training has not changed.
        constants: The values of the smaller constants.
        not_restored: Descriptions of the state that no checkpoint can hold.
        kinds: The `Deviation` of each of them, by its value. It is None in a record of 0.6.0 or earlier.
        unchecked: Descriptions of the state that may have changed unnoticed.
        digests: The digests from `Comparison.read_changes`. A record of 0.7.0 or earlier has none.
        bodies: Likewise its bodies.
        clock: See `StateTracker.clock`.
        storages: The result of `SharedStorage.describe`, as JSON.
        generators: The result of `LibraryGenerators.read` by the rank, as JSON. A rank that a resize adds keeps its own
            generators, because it must not draw the same numbers as another rank.
        origins: See `Shares.origins`. It is empty unless there are bodies, or a new dataset or sampler.
        has_hooks: Whether the entries have the hooks that training has added. Those of 0.7.0 or earlier do not.
    """

    entries: dict[str, Encoded] = field(default_factory=dict)
    checksums: dict[str, str] = field(default_factory=dict)
    constants: dict[str, Encoded] = field(default_factory=dict)
    not_restored: list[str] = field(default_factory=list)
    kinds: dict[str, str] | None = None
    unchecked: list[str] = field(default_factory=list)
    digests: dict[str, str] = field(default_factory=dict)
    bodies: dict[str, Encoded] = field(default_factory=dict)
    clock: str = ""
    storages: str = "[]"
    generators: str = "{}"
    origins: str = "{}"
    has_hooks: bool = False

    @property
    def losses(self) -> Losses:
        """The descriptions in `not_restored` with their kinds."""
        if self.kinds is None:
            return {description: infer_kind(description) for description in self.not_restored}
        return {description: Deviation(self.kinds[description]) for description in self.not_restored}

    def add_losses(self, losses: Losses) -> Export:
        """Return a copy with further losses."""
        merged = self.losses | losses
        return replace(self, not_restored=list(merged), kinds={text: kind.value for text, kind in merged.items()})

    @property
    def values(self) -> dict[str, Encoded]:
        """The constants, the entries and the bodies."""
        return self.constants | self.entries | self.bodies

    def state_dict(self, shared: Collection[str] = ()) -> dict[str, Any]:
        """Return the fields as strings and uint8 tensors, without the `shared` values, which another export has."""
        state = {item.name: getattr(self, item.name) for item in fields(self)}
        omitted = set(shared)
        for name in _ENCODED_FIELDS:
            state[name] = {
                key: None if key in omitted else [value.text, *map(flatten_to_bytes, value.tensors)]
                for key, value in state[name].items()
            }
        return state

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any], base: Export | None = None) -> Export:
        """Invert `state_dict`. `base` has the shared values."""
        shared = base.values if base is not None else {}
        values = {item.name: state[item.name] for item in fields(cls) if item.name in state}
        for name in values.keys() & _ENCODED_FIELDS:
            values[name] = {
                key: Encoded(item[0], item[1:]) if item else shared[key] for key, item in state[name].items()
            }
        return cls(**values)


def infer_kind(description: str) -> Deviation:
    """Return the kind of a loss of which only the description is known, as in a record without `kinds`."""
    if description.startswith("the generator "):
        return Deviation.RANDOM
    if (match := re.search(r"\(a (\w+) cannot be copied\)$", description)) and OUTPUT_NAME.search(match[1]):
        return Deviation.REPORTING
    return Deviation.INCOMPLETE


def checksum_entries(entries: Mapping[str, Encoded]) -> dict[str, str]:
    """Return a checksum of each entry."""
    checksums = compute_checksums([entry.tensors for entry in entries.values()])
    return {
        key: xxhash.xxh3_64_hexdigest((entry.text + checksum).encode())
        for (key, entry), checksum in zip(entries.items(), checksums, strict=True)
    }


def _encode_counters(keys: Iterable[str], values: Mapping[str, Encoded]) -> bytes:
    index = {key: [entry.text, len(entry.tensors)] for key, entry in values.items()}
    tensors = HostCopy([tensor for entry in values.values() for tensor in entry.tensors]).read()
    body = join_parts(json.dumps([index]).encode(), *(bytes(view_bytes(tensor)) for tensor in tensors))
    return join_parts(json.dumps(list(keys)).encode(), body)


def _decode_counters(data: bytes) -> tuple[set[str], dict[str, Encoded]]:
    keys, body = split_parts(data)
    parts = iter(split_parts(body))
    index = json.loads(next(parts))[0]
    values = {key: Encoded(text, [from_bytes(next(parts)) for _ in range(n)]) for key, (text, n) in index.items()}
    return set(json.loads(keys)), values


class CarriedState:
    """The tracked state of this rank.

    An error while tracking never fails the script. It ends the tracking, and the next recovery reports that.

    Attributes:
        tracker: None before `track`, and after an error.
        comparison: Finds the changes that the tracker lacks. It exists whenever that does.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.tracker: StateTracker | None = None
        self.comparison: Comparison
        self._problem = "it is not tracked"
        self._has_failed = False
        self._exported: Losses = {}
        """The losses that only the last `export` has found, because a review leaves out parts of large objects."""
        self._reviewed: Losses = {}
        self._inherited: Losses = {}
        """The state that earlier restores have left out.

        It stays wrong, also if another failure prevents the report.
        """

    @contextmanager
    def _guard(self) -> Iterator[None]:
        try:
            yield
        except (RecoveryError, PeerGoneError):
            raise
        except Exception as error:
            self.tracker, self._has_failed = None, True
            self._problem = f"tracking it failed with {type(error).__name__}: {str(error)[:200]}"
            logger.warning("state outside the model and the optimizer is no longer tracked", exc_info=error)

    def track(self, roots: StateRoots, optimizers: OptimizerState | None = None) -> None:
        """Start tracking. The current state of the objects must be the state that any process has before it trains."""
        with self._guard():
            tracker = self.tracker = StateTracker(roots, self._device, optimizers.list_ids() if optimizers else ())
            self._optimizers = None if roots.is_opaque else optimizers
            self._storage = SharedStorage(partial(_list_initial_tensors, tracker, self._optimizers))
            self._generators = LibraryGenerators(tracker.graph.paths)
            self.comparison = Comparison(tracker.graph, roots.is_restored, self._device)

    def _list_optimizer_tensors(self) -> dict[str, Tensor]:
        tensors = self._optimizers.list_created_tensors() if self._optimizers else {}
        return {f"{name}#created": tensor for name, tensor in tensors.items()}

    def _find_stray_views(self, tracker: StateTracker, entries: Mapping[str, Encoded]) -> Losses:
        owned = _list_sources(entry for key, entry in entries.items() if tracker.is_loaded_by_owner(key))
        labels = self._storage.find_stray_views(
            _list_sources(entries.values()), lambda: owned | self._list_optimizer_tensors()
        )
        names = _name_tensors(tracker, labels)
        return {f"{name} (it is a view of a tensor that cannot be found)": Deviation.INCOMPLETE for name in names}

    def export(self) -> Export:
        """Return this rank's present state. Tensors are not copied."""
        if (tracker := self.tracker) is not None:
            with self._guard():
                tracker.find_changes(is_full=True, is_deep=True)
                entries, failures = tracker.encode()
                failures |= tracker.list_untracked() | self._find_stray_views(tracker, entries)
                self._exported = {text: kind for text, kind in failures.items() if text not in self._reviewed}
                sources = _list_sources(entries.values())
                checksums = self._list_constants()
                constants, _ = tracker.encode(keys=self._select_constants(tracker, checksums))
                model = "a sharded model" if tracker.roots.is_sharded else "the model under this strategy"
                claims = _list_claims(tracker, entries)
                digests, bodies = self.comparison.read_changes(claims)
                unchecked = tracker.list_unchecked() + self.comparison.list_unchecked(claims)
                return Export(
                    entries=entries,
                    digests=digests,
                    bodies=bodies,
                    checksums=checksums,
                    constants=constants,
                    clock=tracker.clock,
                    storages=json.dumps(self._storage.describe(sources | self._list_optimizer_tensors(), sources)),
                    generators=json.dumps({os.environ.get("RANK", "0"): self._generators.read()}),
                    origins=tracker.shares.origins if tracker.has_copied_data or bodies else "{}",
                    has_hooks=True,
                    unchecked=[f"the attributes of {model}"] * tracker.roots.is_opaque + unchecked,
                ).add_losses(self._inherited | failures)
        if self._has_failed:
            return Export().add_losses(self._inherited | {self._describe_failure(): Deviation.INCOMPLETE})
        return Export(unchecked=[self._describe_failure()])

    def _describe_failure(self) -> str:
        return f"{Check.OTHER_STATE.value} ({self._problem})"

    def find_problems(self, step: int) -> Losses:
        """Describe the state that an `export` would leave out now, or that an earlier restore has left incomplete.

        The smaller entries are also decoded, as a load would.
        """
        if (tracker := self.tracker) is not None:
            with self._guard():
                tracker.begin_review(step)
                entries, failures = tracker.encode(abridge=True)
                failures |= self._find_stray_views(tracker, entries)
                failures |= tracker.find_undecodable(entries)
                failures |= self.comparison.review(step, _list_claims(tracker, entries))
                self._reviewed = failures | tracker.list_untracked()
                inherited = {text: kind for text, kind in self._inherited.items() if kind is Deviation.INCOMPLETE}
                return inherited | self._exported | self._reviewed
        return {self._describe_failure(): Deviation.INCOMPLETE}

    def _list_constants(self) -> dict[str, str]:
        if (tracker := self.tracker) is None:
            return {}
        weights = tracker.list_paths(tracker.roots.list_weights().values())
        return {path: value for path, value in tracker.tensors.constants.checksums.items() if path not in weights}

    @staticmethod
    def _select_constants(tracker: StateTracker, paths: Mapping[str, str]) -> Iterator[str]:
        # The masks and tables of a model follow from its configuration.
        owners = (
            each for model in tracker.roots.models.values() for each in list_model_members(model).list_buffer_owners()
        )
        derived = tracker.list_paths(buffer for _, module in owners for buffer in get_buffer_table(module).values())
        room = _MAX_CONSTANT_BYTES
        for size, path in sorted((count_bytes(tracker.get_value(path)), path) for path in paths.keys() - derived):
            if (room := room - size) >= 0:
                yield path

    def load(
        self,
        export: Export,
        checks: RecoveryChecks,
        misfit: Deviation = Deviation.INCOMPLETE,
        *,
        is_resized: bool = False,
    ) -> None:
        """Put the state of another process in place, compare the live objects with it, and record the outcome.

        `misfit` is the kind of a saved value for which this process has no place, as after an edit of the script.
        `is_resized` says that the other process was in a group of another size.
        """
        problems = export.losses
        if (tracker := self.tracker) is not None:
            with self._guard():
                if export.kinds is None and list_hook_states(tracker.roots.list_communication_hooks()):
                    problems["the state of DDP's communication hook"] = Deviation.INCOMPLETE
                tracker.shares.begin_load(export.origins, is_resized=is_resized)
                lost = self._load_and_compare(tracker, export)
                is_edited = misfit is not Deviation.INCOMPLETE
                if export.has_hooks and not is_edited and Deviation.INCOMPLETE not in problems.values():
                    tracker.hooks.remove_added(export.entries)
                for kind in dict.fromkeys(lost.values()):
                    names = [name for name in lost if lost[name] is kind]
                    may_be_chosen = kind is Deviation.INCOMPLETE and not any(MISSING_FUNCTION in n for n in names)
                    problems[summarize_names(names)] = misfit if may_be_chosen else kind
                if names := self._generators.write(json.loads(export.generators).get(os.environ.get("RANK", "0"), [])):
                    lost_generators = f"the generator {summarize_names(names)}, whose owner training has created"
                    problems[lost_generators] = Deviation.RANDOM
                if names := tracker.convert_clocks(export.entries, export.clock):
                    checks.add_unchecked(
                        f"{summarize_names(names)}, which may have been read from another node's clock"
                    )
                keys = export.entries.keys() & tracker.keys
                checks.has_timer = any(has_reading(tracker.describe(key), tracker.get_value(key)) for key in keys)
                problems |= self._load_bodies(tracker, export)
        if self._has_failed:
            problems[self._describe_failure()] = Deviation.INCOMPLETE
        self._inherited = problems
        self.report(export.add_losses(problems), checks)
        self.compare(checks, has_stepped=False)

    def _load_bodies(self, tracker: StateTracker, export: Export) -> Losses:
        """Load the comparison, and describe the frames that keep their rows because a resize has changed them."""
        paths = {key: key.removesuffix("=") for key in export.bodies}
        kept = {
            key for key, path in paths.items() if tracker.shares.is_own_share(tracker.graph.objects.get(path), None)
        }
        digests = {key: digest for key, digest in export.digests.items() if key not in kept}
        self.comparison.load(digests, {key: body for key, body in export.bodies.items() if key not in kept})
        return {f"{tracker.describe(paths[key])} {OWN_SHARE}": Deviation.CHOSEN for key in sorted(kept)}

    def compare(self, checks: RecoveryChecks, *, has_stepped: bool) -> None:
        """Compare what no carrier has loaded with its saved digests. Call this again until the first step has ended."""
        if self.tracker is not None and has_stepped and (owners := self.tracker.hooks.list_repeated()):
            repeated = f"the hooks of {summarize_names(owners)}, which the script has added a second time"
            self._inherited[repeated] = Deviation.INCOMPLETE
            checks.add_not_restored(repeated, kind=Deviation.INCOMPLETE)
        if self.tracker is not None and self.comparison.expected:
            lost, doubts = self.comparison.compare(has_stepped=has_stepped)
            self._inherited |= lost
            for description, kind in lost.items():
                checks.add_not_restored(description, kind=kind)
            for description in doubts:
                checks.named_loss = description
                checks.add_unchecked(f"{description}, which may have been lost")

    def pack_counters(self) -> bytes:
        """Return the tiny entries as they are now, for `preview`. This may wait for the device."""
        if (tracker := self.tracker) is not None:
            with self._guard():
                tracker.find_changes(is_full=False)
                entries, _ = tracker.encode(abridge=True)
                return _encode_counters(entries, {key: entry for key, entry in entries.items() if _is_tiny(entry)})
        return b""

    def preview(self, export: Export, counters: bytes | None, *, is_resized: bool = False) -> None:
        """Load any earlier `counters`, and the export's values of the larger entries that existed then, unchecked."""
        if (tracker := self.tracker) is not None and counters != b"":
            with self._guard():
                keys, values = _decode_counters(counters) if counters else (set(export.entries), {})
                # The way to the position may read a file, a queue or an iterator again.
                entries = {k: v for k, v in export.entries.items() if k in keys and not tracker.is_consumed(k)} | values
                tracker.shares.begin_load(export.origins, is_resized=is_resized)
                late = Positions.suffix, Hooks.suffix
                tracker.load({key: entry for key, entry in entries.items() if not key.endswith(late)}, {})
                tracker.convert_clocks(keys, export.clock)

    def report(self, export: Export, checks: RecoveryChecks) -> None:
        """Record the missing parts of a restored state."""
        unchecked = export.unchecked if self.tracker is not None else self.export().unchecked
        for problem, kind in export.losses.items():
            checks.add_not_restored(problem, kind=kind)
        for description in unchecked:
            checks.add_unchecked(description)
        if not export.not_restored and not unchecked:
            checks.add_passed(Check.OTHER_STATE)

    def _load_and_compare(self, tracker: StateTracker, export: Export) -> Losses:
        def list_other_constants() -> list[str]:
            own = self._list_constants()
            if export.kinds is None:  # Such a record has the checksum of a few elements of a large tensor.
                own = {path: own[path] for path in own if count_bytes(tracker.get_value(path)) <= LARGE_BYTES}
            return [path for path, checksum in export.checksums.items() if own.get(path, checksum) != checksum]

        def list_created(decoded: Mapping[str, Tensor]) -> dict[str, Tensor]:
            owned, _ = tracker.encode(keys=filter(tracker.is_loaded_by_owner, export.entries.keys() & tracker.keys))
            # A label names the same tensor only in a value of the same structure.
            kept = _list_sources(entry for key, entry in owned.items() if entry.text == export.entries[key].text)
            return {**decoded, **kept, **self._list_optimizer_tensors()}

        def share_storage(decoded: Mapping[str, Tensor]) -> None:
            labels = self._storage.restore(json.loads(export.storages), partial(list_created, decoded))
            separate.extend(f"the memory that {name} shared" for name in _name_tensors(tracker, labels))

        separate: list[str] = []
        constants = {path: export.constants[path] for path in list_other_constants() if path in export.constants}
        failures = tracker.load(export.entries, constants, share_storage)
        live, _ = tracker.encode(keys=export.entries.keys() & tracker.keys)
        differing = [
            key
            for key, entry in live.items()
            if tracker.is_comparable(key) and not _has_same_tensors(entry, export.entries[key])
        ]
        names = [*map(tracker.describe, [*differing, *list_other_constants()]), *separate]
        return dict.fromkeys(names, Deviation.INCOMPLETE) | failures


def _list_initial_tensors(tracker: StateTracker, optimizers: OptimizerState | None) -> dict[str, Tensor]:
    return tracker.tensors.list_initial() | (optimizers.list_initial_tensors() if optimizers else {})


def _list_claims(tracker: StateTracker, entries: Iterable[str]) -> Claims:
    """Return the places of the entries, and of those that the tracker names as lost or leaves out on purpose."""
    graph = tracker.graph
    # A library's container that cannot be copied is left out without a notice, because it may hold only resources.
    keys = {key for key in tracker.keys if not (key in graph.library_paths and key in graph.by_kind[Kind.CONTAINER])}
    keys = {key for key in keys if not plain.is_data(tracker.get_value(key))}.union(entries)  # So is a large dataset.
    return {(id(owner), name) for owner, name in map(tracker.locate, keys)}


def _list_sources(entries: Iterable[Encoded]) -> dict[str, Tensor]:
    return {label: tensor for entry in entries for label, tensor in entry.sources.items()}


def _name_tensors(tracker: StateTracker, labels: Iterable[str]) -> list[str]:
    """Return the names of the variables or objects that hold some tensors, for a message."""
    return list(dict.fromkeys(tracker.describe(re.sub(r"#\w+$", "", label)) for label in labels))


def _is_tiny(entry: Encoded) -> bool:
    if entry.has_tables:  # The way to the position may derive the next table from this one.
        return not entry.is_abridged
    return not entry.is_abridged and len(entry.text) <= _TINY_TEXT and entry.nbytes - len(entry.text) <= _TINY_BYTES


def _has_same_tensors(first: Encoded, second: Encoded) -> bool:
    return list(map(digest_tensor, first.tensors)) == list(map(digest_tensor, second.tensors))
