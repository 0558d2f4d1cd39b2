"""Chooses the files that all pods had at one moment, so that a save that spans pods is restored whole or not at all.

Each pod records the intervals in which its files stayed the same. A consistent cut takes one interval of each pod, such
that all of them overlap. A pod that has made its last upload has no later files, so its last interval never ends.
Source: Chandy and Lamport, "Distributed Snapshots", 1985, with the nodes' clocks in place of marker messages.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from disttrain_runtime.checkpoint.remote.listing import StoredFile
from disttrain_runtime.instrumentation.files.journal import get_kind, is_state
from disttrain_runtime.optional.bucket.index import Index, merge_indexes
from disttrain_runtime.optional.bucket.kinds import is_output

MAX_CLOCK_SKEW_NS = 250_000_000
"""How far the clocks of two nodes may differ."""


def find_cut(indexes: Sequence[Index], workers: int) -> list[int]:
    """Return the position of each index's snapshot in the latest consistent cut. Workers may lack an index."""
    positions = [len(index.snapshots) - 1 for index in indexes]
    while True:
        ends = [_get_end(index, position) for index, position in zip(indexes, positions, strict=True)]
        first, second = heapq.nsmallest(2, [*ends, math.inf, 0 if len(indexes) < workers else math.inf, math.inf])
        late = [
            number
            for number, (index, position, end) in enumerate(zip(indexes, positions, ends, strict=True))
            if position > 0
            and index.snapshots[position].start > min(end, (second if end == first else first) - MAX_CLOCK_SKEW_NS)
        ]
        if not late:
            return positions
        for number in late:
            positions[number] -= 1


def _get_end(index: Index, position: int) -> float:
    return math.inf if index.is_final and position == len(index.snapshots) - 1 else index.snapshots[position].end


def choose_files(base: Index, indexes: Sequence[Index]) -> tuple[Mapping[str, StoredFile], Mapping[str, StoredFile]]:
    """Return the files with which the next incarnation starts, and the newer ones that it must do without."""
    newest = merge_indexes([base, *indexes]).files
    positions = find_cut(indexes, base.workers)
    files = merge_indexes([base, *map(_roll_back, indexes, positions)]).files
    if has_one_writer([base, *indexes]):  # No other pod had a part in the earlier saves of the same kinds.
        known = set(map(get_kind, files))
        new = {name for name, file in newest.items() if file.key and is_output(name) and get_kind(name) not in known}
        if not any(map(is_state, new)):
            files = {name: file for name, file in newest.items() if name not in new}
    return files, {name: file for name, file in newest.items() if not file.is_deleted and file != files.get(name)}


def has_one_writer(indexes: Sequence[Index]) -> bool:
    """Return whether at most one worker has written the script's files."""
    return len({file.worker for index in indexes for name, file in index.files.items() if is_output(name)}) <= 1


def _roll_back(index: Index, position: int) -> Index:
    files = dict(index.files)
    for snapshot in reversed(index.snapshots[position + 1 :]):
        files.update(snapshot.replaced)
    return replace(index, files={name: file for name, file in files.items() if file.version})
