"""Finds a script's file operations that need a shared directory. All functions take the indexes of one incarnation."""

from __future__ import annotations

import itertools
import posixpath
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from disttrain_contract.messages import OUTPUTS_CONFLICT, OUTPUTS_ROLLED_BACK, FileWarning
from disttrain_runtime.checkpoint.remote.listing import StoredFile
from disttrain_runtime.errors import StaleFileError
from disttrain_runtime.instrumentation.files.journal import get_kind
from disttrain_runtime.optional.bucket.cut import find_cut, has_one_writer
from disttrain_runtime.optional.bucket.index import Index
from disttrain_runtime.optional.bucket.kinds import is_output, is_record
from disttrain_runtime.optional.bucket.lost_outputs import find_lost_writes, list_unwritten
from disttrain_runtime.optional.bucket.missed_files import ORDER_TOLERANCE_NS, find_missed_files, list_paths

MAX_CUT_AGE_NS = 120 * 10**9
_RANK_LOCAL = re.compile(r".*/rng_state_\d+\.pth")
"""Each rank of a Trainer reads only its own such file, and only after a restart."""
_SHARED_VOLUME = "use a ReadWriteMany volume (EFS, Filestore or Azure Files)"


def check_reads(base: Index, indexes: Sequence[Index]) -> None:
    """Raise StaleFileError if a pod has read something else than it would have in a shared directory."""
    finders = _find_outdated_copies, _find_outdated_listings, find_missed_files
    for reader, cause in itertools.chain.from_iterable(find(base, indexes) for find in finders):
        raise StaleFileError(
            f"worker {reader.worker} {cause}, so the result would be wrong. Without a volume, pods do not see each "
            f"other's files. Load the file on the rank that writes it and broadcast it, or {_SHARED_VOLUME}"
        )


def _find_outdated_copies(base: Index, indexes: Sequence[Index]) -> Iterator[tuple[Index, str]]:
    writes = defaultdict(list)
    links = defaultdict(list)
    for index in indexes:
        for name, file in index.files.items():
            if file.key and file.first_version:
                writes[name].append((index, file))
            elif file.link and (old := base.files.get(name, file).link) not in ("", file.link):
                links[posixpath.normpath(posixpath.join(posixpath.dirname(name), old))].append((name, file))
    conflicts = find_conflicts(indexes)
    for reader in indexes:
        for name, read in reader.reads.items():
            if name not in reader.files:
                changes = [(name, file) for _, file in writes[name] if file.sha256 != read.sha256]
                changes += [link for path in (name, *_list_folders(name)) for link in links.get(path, ())]
            else:  # A pod that reads its own version too may have written it for itself, as when each prepares data.
                changes = [(name, f) for other, f in writes[name] if name in conflicts and name not in other.reads]
            for changed, file in changes:
                if file.worker != reader.worker and file.first_version < read.time + ORDER_TOLERANCE_NS:
                    yield reader, f"read its own copy of {changed} after worker {file.worker} had changed that file"


def _find_outdated_listings(base: Index, indexes: Sequence[Index]) -> Iterator[tuple[Index, str]]:
    """Find the pods that have listed a folder that lacked a new file, and then read a downloaded one of that kind."""
    added: dict[tuple[str, str], dict[str, tuple[str, StoredFile]]] = defaultdict(dict)
    for index in indexes:
        for name, file in index.files.items():
            if file.key and name not in base.files and is_output(name):
                folders = _list_folders(name)
                for entry, folder in zip((name, *folders), folders, strict=False):
                    added[get_kind(name), folder][entry] = name, file
    downloaded = _list_paths(base.files) if added else set()
    for reader in indexes:
        latest = {
            (get_kind(name), folder): (listed, name)
            for name, read in reader.reads.items()
            if name in base.files and name not in reader.files
            for folder, listed in read.listings.items()
        }
        own = _list_paths(reader.files) if latest else set()
        for key, (listed, name) in latest.items():
            for entry, (other, file) in added.get(key, {}).items():
                if entry not in downloaded and entry not in own and file.first_version < listed + ORDER_TOLERANCE_NS:
                    yield reader, f"chose {name} from a folder in which worker {file.worker} had added {other}"


def _list_paths(files: Mapping[str, StoredFile]) -> set[str]:
    return {path for name in files for path in (name, *_list_folders(name))}


def _list_folders(name: str) -> list[str]:
    return list_paths(name)[1:]


def find_conflicts(indexes: Sequence[Index]) -> set[str]:
    """Return the files to which pods that have finished have given different contents."""
    digests = defaultdict(set)
    for index in indexes:
        if index.has_succeeded:
            for name, file in index.files.items():
                is_own = is_output(name) or (name.endswith(".log") and not is_record(name))
                # A file is older than the one that it replaced if each pod has undone an interrupted save.
                if file.key and is_own and not 0 < file.modified_ns < file.downloaded_version:
                    digests[name].add(file.sha256)
    return {name for name, found in digests.items() if len(found) > 1}


def describe_risks(base: Index, indexes: Sequence[Index]) -> FileWarning | None:
    """Return the risks of another result than with a shared directory. The worst risk gives the reason."""
    risks = dict(_list_risks(base, indexes))
    return FileWarning(reason=next(iter(risks)), message=". ".join(risks.values())) if risks else None


def _list_risks(base: Index, indexes: Sequence[Index]) -> Iterator[tuple[str, str]]:
    has_finished = sum(index.has_succeeded for index in indexes) == base.workers
    conflicts = find_conflicts(indexes)
    if has_finished and (lost := find_lost_writes(indexes, conflicts) | set(base.conflicts)):
        yield (
            OUTPUTS_CONFLICT,
            f"several pods have written to their own copies of {_join_names(lost)}, so no copy has all contents, and "
            f"the others are under previous/: put the rank into the file's name, or {_SHARED_VOLUME}",
        )
        conflicts -= lost
    if has_finished and (unwritten := list_unwritten(base.rolled_back, indexes)):
        yield (
            OUTPUTS_ROLLED_BACK,
            f"a pod was lost before it had uploaded its files, so the job went on without the newest version of "
            f"{_join_names(unwritten)}, and has not written it again. That version is under previous/",
        )
    elif base.rolled_back:
        yield (
            "FilesRolledBack",
            f"a pod was lost before it had uploaded its part of a possible save, so the job went on without the newest "
            f"version of {_join_names(base.rolled_back)}, which is kept under previous/",
        )
    if conflicts:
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
    if folders := _find_shared_folders(indexes):
        yield (
            "SharedFolder",
            f"several pods write into {min(folders)}, but they do not see each other's files until all ranks restart. "
            f"That suits a sharded save. If a rank lists and merges these files, the job fails: gather the "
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
    """Return the folders in which pods have written different files, or different folders of one name pattern."""
    entries: dict[tuple[str, str], dict[int, set[str]]] = defaultdict(lambda: defaultdict(set))
    for index in indexes:
        for name, file in index.files.items():
            if file.key and is_output(name) and not _RANK_LOCAL.fullmatch(name):
                folders = _list_folders(name)
                for entry, folder in zip((name, *folders), folders, strict=False):
                    entries[folder, "" if entry == name else get_kind(entry)][index.worker].add(entry)
    shared = (folder for (folder, _), found in entries.items() if len(set(map(frozenset, found.values()))) > 1)
    return [folder or "the job's directory" for folder in shared]


def _join_names(names: Collection[str]) -> str:
    return ", ".join(sorted(names)[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
