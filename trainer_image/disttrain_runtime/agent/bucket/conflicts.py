"""Finds what a script has done that needs a shared directory. All functions take the indexes of one incarnation."""

from __future__ import annotations

import posixpath
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

from disttrain_contract.messages import FileWarning
from disttrain_runtime.agent.bucket.cut import find_cut, has_one_writer
from disttrain_runtime.agent.bucket.kinds import is_output
from disttrain_runtime.checkpoint.remote.index import FileRead, Index, StoredFile
from disttrain_runtime.errors import StaleFileError
from disttrain_runtime.instrumentation.saves.journal import get_kind

ORDER_TOLERANCE_NS = 10_000_000
"""A read that seems to precede a change by less than this may have followed it, as after a barrier."""
MAX_CUT_AGE_NS = 120 * 10**9
_RANK_LOCAL = re.compile(r".*/rng_state_\d+\.pth")
"""Each rank of a Trainer reads only its own such file, and only after a restart."""
_SHARED_VOLUME = "use a ReadWriteMany volume (EFS, Filestore or Azure Files)"

_Changes = dict[str, list[tuple[str, StoredFile]]]


def check_reads(base: Index, indexes: Sequence[Index]) -> None:
    """Raise StaleFileError if a pod has read something else than it would have in a shared directory."""
    changes: _Changes = defaultdict(list)
    for index in indexes:
        for name, file in index.files.items():
            if file.key and is_output(name):
                changes[get_kind(name)].append((name, file))
    conflicts = find_conflicts(indexes)
    for reader in indexes:
        for name, read in reader.reads.items():
            for other, file in changes[get_kind(name)]:
                if file.worker == reader.worker:
                    continue
                if other != name:
                    is_stale = other not in base.files and _has_overlooked(reader, name, read, other, file)
                    cause = f"chose {name} from a folder in which worker {file.worker} had added {other}"
                else:
                    # Pods that both write a file are at different versions until they have finished.
                    is_different = name in conflicts if name in reader.files else file.sha256 != read.sha256
                    is_stale = is_different and file.first_version < read.time + ORDER_TOLERANCE_NS
                    cause = f"read its own copy of {name} after worker {file.worker} had changed that file"
                if is_stale:
                    raise StaleFileError(
                        f"worker {reader.worker} {cause}, so the result would be wrong. Without a volume, pods do not "
                        f"see each other's files. Load the file on the rank that writes it and broadcast it, or "
                        f"{_SHARED_VOLUME}"
                    )


def _has_overlooked(reader: Index, name: str, read: FileRead, other: str, file: StoredFile) -> bool:
    """Return whether a pod has listed a folder that lacked a new file, and then read a downloaded one of that kind."""
    folder = posixpath.commonpath([name, other])
    if name in reader.files or file.first_version >= read.listings.get(folder, 0) + ORDER_TOLERANCE_NS:
        return False
    entry = posixpath.join(folder, other.removeprefix(folder).lstrip("/").partition("/")[0])
    return not any(f"{own}/".startswith(f"{entry}/") for own in reader.files)


def find_conflicts(indexes: Sequence[Index]) -> set[str]:
    """Return the files to which pods that have finished have given different contents."""
    digests = defaultdict(set)
    for index in indexes:
        for name, file in index.files.items() if index.has_succeeded else ():
            # A file is older than the one that it replaced if each pod has undone an interrupted save.
            if file.key and is_output(name) and not 0 < file.modified_ns < file.downloaded_version:
                digests[name].add(file.sha256)
    return {name for name, found in digests.items() if len(found) > 1}


def describe_risks(base: Index, indexes: Sequence[Index]) -> FileWarning | None:
    """Return what can make the result differ from that with a shared directory. The reason is that of the worst."""
    risks = dict(_list_risks(base, indexes))
    return FileWarning(reason=next(iter(risks)), message=". ".join(risks.values())) if risks else None


def _list_risks(base: Index, indexes: Sequence[Index]) -> Iterator[tuple[str, str]]:
    if base.rolled_back:
        yield (
            "FilesRolledBack",
            f"a pod was lost before it had uploaded its part of a possible save, so the job went on without the newest "
            f"version of {_join_names(base.rolled_back)}, which is in the folder previous",
        )
    if conflicts := find_conflicts(indexes):
        yield (
            "ConflictingFiles",
            f"several pods have written {_join_names(conflicts)}, and only the last version is kept: write each file "
            "from one rank, or put the rank into its name",
        )
    if not has_one_writer([base, *indexes]) and _measure_cut_age(indexes, base.workers) > MAX_CUT_AGE_NS:
        yield (
            "NoConsistentFiles",
            "the pods change their files so often that no recent moment is complete in the bucket, and the loss of a "
            f"pod would undo these changes: save less often, keep temporary files in $TMPDIR, or {_SHARED_VOLUME}",
        )
    if folders := _find_shared_folders([base, *indexes]):
        yield (
            "SharedFolder",
            f"several pods write into {min(folders)}, but they do not see each other's files until all ranks restart. "
            f"That suits a sharded save. If a rank lists or merges these files, its result is incomplete: gather the "
            f"data with torch.distributed, or {_SHARED_VOLUME}",
        )
    if any(index.misses_reads for index in indexes):
        yield (
            "ReadsNotChecked",
            "not all folders can be watched, so a pod may read an outdated file unnoticed: keep data sets outside of "
            "the job's directory, and check the node's limits on inotify",
        )


def _measure_cut_age(indexes: Sequence[Index], workers: int) -> int:
    """Return for how long all pods have uploaded newer files than the consistent cut has, in nanoseconds."""
    if len(indexes) < workers:
        return 0
    chosen = zip(indexes, find_cut(indexes, workers), strict=True)
    starts = [index.snapshots[position + 1].start for index, position in chosen if position + 1 < len(index.snapshots)]
    return min(index.snapshots[-1].end for index in indexes) - min(starts) if starts else 0


def _find_shared_folders(indexes: Sequence[Index]) -> list[str]:
    writers = defaultdict(set)
    for index in indexes:
        for name, file in index.files.items():
            if file.key and is_output(name) and not _RANK_LOCAL.fullmatch(name):
                writers[posixpath.dirname(name) or "the job's directory"].add(file.worker)
    return [folder for folder, workers in writers.items() if len(workers) > 1]


def _join_names(names: Collection[str]) -> str:
    return ", ".join(sorted(names)[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
