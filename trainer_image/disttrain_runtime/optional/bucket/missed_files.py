"""Finds the files of other pods that a script has looked for in vain. See `instrumentation.files.lookups`."""

from __future__ import annotations

import json
import os
import posixpath
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from disttrain_runtime.instrumentation.files.journal import get_kind, is_state
from disttrain_runtime.instrumentation.files.lookups import LOG
from disttrain_runtime.optional.bucket.index import Index
from disttrain_runtime.optional.bucket.kinds import is_output

ORDER_TOLERANCE_NS = 10_000_000
"""A read that seems to precede a change by less than this may have followed it, as after a barrier."""
MAX_LOOKUPS = 2048
"""The number of recent paths of each kind of lookup in an index."""


class LookupLog:
    """Reads what the ranks of one pod have recorded."""

    def __init__(self, job_dir: Path) -> None:
        self._job_dir = job_dir
        self._offset = 0
        self._times: dict[str, dict[str, int]] = defaultdict(dict)

    def clear(self) -> None:
        """Forget all records."""
        self.read()
        self._times.clear()

    def read(self) -> dict[str, dict[str, int]]:
        """Return the value for `Index.lookups`."""
        with suppress(OSError), (self._job_dir / LOG).open("rb") as file:
            file.seek(self._offset)
            for line in filter(lambda line: line.endswith(b"\n"), file):
                self._offset += len(line)
                with suppress(ValueError):  # A full disk may have cut it.
                    self._add(*json.loads(line))
        # A pod that has found a path missing and then made it, as when each prepares data, needs no other pod's.
        written = {path for kind in ("replaced", "updated") for name in self._times[kind] for path in list_paths(name)}
        missing = [*self._times["missing"].items()][-MAX_LOOKUPS:]
        self._times["missing"] = {
            name: time for name, time in missing if name not in written and not os.path.lexists(self._job_dir / name)
        }
        for kind in ("listed", "matched"):
            self._times[kind] = dict([*self._times[kind].items()][-MAX_LOOKUPS:])
        return {kind: dict(times) for kind, times in self._times.items() if times}

    def _add(self, kind: str, name: str, time: int) -> None:
        if kind not in ("replaced", "updated"):
            self._times[kind].pop(name, None)
            self._times[kind][name] = time
        elif is_output(name):
            self._times[kind].setdefault(name, time)


def list_paths(name: str) -> list[str]:
    """Return a path and its folders, from the innermost to the job's directory, which is the empty string."""
    parts = name.split("/")
    return ["/".join(parts[:length]) for length in reversed(range(len(parts) + 1))]


def find_missed_files(base: Index, indexes: Sequence[Index]) -> Iterator[tuple[Index, str]]:
    """Yield each pod that has missed a file, with a clause that says how."""
    added = _list_added_paths(base, indexes)
    by_kind = defaultdict(list)
    for path in added:
        by_kind[get_kind(path)].append(path)
    read_kinds = {index.worker: {get_kind(name) for name in index.reads if name in index.files} for index in indexes}
    for reader in indexes:
        # The files may lack a save that this pod has already deleted, as rank 0 of a Trainer does with older ones.
        written = [name for kind in ("replaced", "updated") for name in reader.lookups.get(kind, ())]
        own = {path for name in (*reader.files, *written) for path in list_paths(name)}
        for name, read in reader.reads.items():
            for path in list_paths(name)[:-1] if name in reader.files else ():
                listed = read.listings.get(posixpath.dirname(path), 0)
                for other in by_kind[get_kind(path)] if listed else ():
                    time, writer = added[other]
                    # Ranks that each read a shard back, through a library or by a pattern, need no other's.
                    is_alone = get_kind(name) not in read_kinds[writer]
                    if other not in own and time < listed and _wants(reader, other, time, default=is_alone):
                        yield (
                            reader,
                            f"read {name} from a folder that lacked {other}, which worker {writer} had written",
                        )
        if reader.has_succeeded:  # Until then, it may be about to make a missing file itself.
            for path in _list_missed(reader, added, own):
                yield reader, f"looked for {path} and did not find it, although worker {added[path][1]} had written it"


def _list_added_paths(base: Index, indexes: Sequence[Index]) -> dict[str, tuple[int, int]]:
    """Return the new outputs and their new folders, each with the time of its first write and the worker."""
    known = {path for name, file in base.files.items() if not file.is_deleted for path in list_paths(name)}
    added: dict[str, tuple[int, int]] = {}
    for index in indexes:
        for name, file in index.files.items():
            if file.key and file.first_version and is_output(name):
                opened = (index.lookups.get(kind, {}).get(name) for kind in ("replaced", "updated"))
                write = min(filter(None, opened), default=file.first_version - ORDER_TOLERANCE_NS), index.worker
                for path in set(list_paths(name)) - known - {""}:
                    added[path] = min(added.get(path, write), write)
    return added


def _wants(reader: Index, path: str, written: int, *, default: bool) -> bool:
    """Return whether the script would have been given a path, or `default` if it has not searched for any itself."""
    folder = posixpath.dirname(path)
    if reader.lookups.get("listed", {}).get(folder, 0) > written:
        return True
    patterns = [each for each, time in reader.lookups.get("matched", {}).items() if time > written]
    if any(_matches(path, pattern) for pattern in patterns):
        return True
    return default and not any(posixpath.dirname(pattern) == folder for pattern in patterns)


def _list_missed(reader: Index, added: dict[str, tuple[int, int]], own: set[str]) -> Iterator[str]:
    for path, time in reader.lookups.get("missing", {}).items():
        if path in added and path not in own and added[path][0] < time:
            yield path
    own_kinds = set(map(get_kind, own))
    for pattern, time in reader.lookups.get("matched", {}).items():
        if not posixpath.basename(pattern).strip("*"):
            continue  # It is a listing, which a script may only print.
        for path, (written, _) in added.items():
            # A rank may search the shards of a save only to delete old ones. If it loads them, it reads its own.
            is_shard = is_state(path) and get_kind(path) in own_kinds
            if path not in own and written < time and not is_shard and _matches(path, pattern):
                yield path


def _matches(path: str, pattern: str) -> bool:
    if "**/" in pattern:
        return fnmatchcase(path, pattern) or fnmatchcase(path, pattern.replace("**/", ""))
    return path.count("/") == pattern.count("/") and fnmatchcase(path, pattern)
