"""Finds the outputs that a job without a volume has lost. All functions take the indexes of one incarnation."""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Collection, Sequence

from disttrain_runtime.checkpoint.remote.listing import StoredFile
from disttrain_runtime.instrumentation.files.journal import get_kind, is_state
from disttrain_runtime.optional.bucket.index import Index, merge_indexes
from disttrain_runtime.optional.bucket.kinds import is_output


def find_lost_writes(indexes: Sequence[Index], names: Collection[str]) -> set[str]:
    """Return those of the conflicting files that would have had the contents of several pods in a shared directory.

    If each pod has replaced the whole file, as when all ranks save the same model, only one version stays there too.
    """
    lost = set()
    for index in indexes:
        for name in filter(is_output, index.files.keys() & names):
            is_replaced = name in index.lookups.get("replaced", {}) or is_state(name)
            if name in index.lookups.get("updated", {}) or not is_replaced:
                lost.add(name)
    return lost


def find_parallel_updates(indexes: Sequence[Index]) -> set[str]:
    """Return the files to which several pods have added different contents, whether or not they have finished."""
    digests = defaultdict(set)
    for index in indexes:
        for name in index.lookups.get("updated", {}).keys() & index.files.keys():
            if index.files[name].key:
                digests[name].add(index.files[name].sha256)
    return {name for name, found in digests.items() if len(found) > 1}


def name_other_versions(indexes: Sequence[Index], names: Collection[str], archive: str) -> dict[str, StoredFile]:
    """Return the versions of these files that a later one hides, each under a name in a folder for its worker."""
    newest = merge_indexes(list(indexes)).files if names else {}
    versions = ((name, index.files[name]) for index in indexes for name in index.files.keys() & names)
    return {f"{archive}-worker-{f.worker}/{name}": f for name, f in versions if f.key not in ("", newest[name].key)}


def list_unwritten(rolled_back: Collection[str], indexes: Sequence[Index]) -> set[str]:
    """Return the rolled back files that have not been written again. A later save takes the place of an earlier one."""
    written = {name for index in indexes for name, file in index.files.items() if not file.is_deleted}
    written |= {name for index in indexes for name in index.lookups.get("replaced", {})}
    kinds = set(map(get_kind, written))
    saves = {folder for folder in map(posixpath.dirname, filter(is_state, rolled_back)) if get_kind(folder) != folder}

    def is_superseded(name: str) -> bool:
        is_in_save = is_state(name) or posixpath.dirname(name) in saves
        return name in written or (is_in_save and get_kind(name) in kinds) or name.endswith((".tmp", ".temp"))

    return {name for name in rolled_back if not is_superseded(name)}
