"""The index of the files that the pods of a job without a volume have stored (docs/design/0062-bucket-only.md).

    <url>/files/0001-0003-1f2e3d4c/work/out/model.safetensors   one version of a file, which never changes
    <url>/objects/<SHA-256>/<ID>/files/0001-0003-1f2e3d4c/...   the same for a large file, as a hold (see `objects`)
    <url>/index/0001-0003-<job UID>/base.json                   all files at the start of the first job's incarnation 3
    <url>/index/0001-0003-<job UID>/latest-0.json               the files that worker 0 has stored since

The job's files are the files of the newest base, with the changes that follow it. A late write of an older incarnation
therefore changes nothing, and each pod's changes appear all at once.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from disttrain_contract.formats import LaterFormatError, encode_versioned, parse_versioned
from disttrain_runtime.checkpoint.remote.listing import INDEX, StoredFile
from disttrain_runtime.checkpoint.remote.store import Store, StoreError

BASE = "base.json"
LATEST = "latest-"
MAX_INDEX_BYTES = 512 * 1024 * 1024
_INDEX_KEY = re.compile(rf"{INDEX}/(\d+)-(\d+)-([^/]+)/([^/]+)")
_READ_ATTEMPTS = 5
_CONCURRENT_READS = 8


@dataclass(frozen=True, slots=True, order=True)
class Generation:
    """One incarnation of one job. Jobs of the same name are numbered from 1."""

    job_number: int
    incarnation: int
    job_uid: str

    @property
    def prefix(self) -> str:
        """The start of the names of its directories."""
        return f"{self.job_number:04d}-{self.incarnation:04d}"

    def locate(self, name: str) -> str:
        """Return the path of one of its index files."""
        return f"{INDEX}/{self.prefix}-{self.job_uid}/{name}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """A state of a pod's files, which it had from `start` to at least `end`, in nanoseconds since the epoch."""

    start: int = 0
    end: int = 0
    replaced: Mapping[str, StoredFile] = field(default_factory=dict)
    """The entries that the previous snapshot had instead. Version 0 stands for no entry."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FileRead:
    """The last time at which a pod opened a file for reading, in nanoseconds since the epoch."""

    time: int
    sha256: str
    listings: Mapping[str, int]
    """When it had last listed each of the file's folders."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Index:
    """Files by their path in the job's directory: all of them in a base, or else the changes of one pod."""

    files: Mapping[str, StoredFile] = field(default_factory=dict)

    # Only in a base
    run: str = ""
    """The encoded `RunRecord` of the job."""
    job_uids: tuple[str, ...] = ()
    """The jobs that have worked on this run, with the current one last."""
    workers: int = 0
    rolled_back: tuple[str, ...] = ()
    """The files whose newest version this job has had to leave out, and has not written again."""
    conflicts: tuple[str, ...] = ()
    """The files to which several pods of an earlier incarnation of this job have added."""

    # Only in the index of a pod
    worker: int = 0
    snapshots: tuple[Snapshot, ...] = (Snapshot(),)
    """The states to which the files can return, oldest first. The last one is `files`."""
    is_final: bool = False
    """Whether the pod's ranks have ended, and it has uploaded everything."""
    has_succeeded: bool = False
    reads: Mapping[str, FileRead] = field(default_factory=dict)
    misses_reads: bool = False
    lookups: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """For each `lookups.Kind`, the paths with the time of their last lookup or of their first write."""


Listing = Mapping[Generation, list[str]]
"""The names of the index files of each generation."""


def list_generations(store: Store) -> Listing:
    """List the index. Raises StoreError."""
    listing: dict[Generation, list[str]] = {}
    for match in filter(None, map(_INDEX_KEY.fullmatch, store.list_files(INDEX))):
        listing.setdefault(Generation(int(match[1]), int(match[2]), match[3]), []).append(match[4])
    return listing


def write_index(store: Store, path: str, index: Index) -> None:
    """Write an index file. Raises StoreError."""
    store.put(path, encode_versioned(asdict(index)))


def read_indexes(store: Store) -> list[Index]:
    """Return the newest base, followed by the changes of each pod since. Raises StoreError."""
    for _ in range(_READ_ATTEMPTS):
        listing = list_generations(store)
        base = max((generation for generation in listing if BASE in listing[generation]), default=None)
        if base is None:
            return [Index()]
        keys = [base.locate(name) for name in sorted(listing[base]) if name == BASE or name.startswith(LATEST)]
        if len(indexes := read_index_files(store, keys)) == len(keys):  # Otherwise a newer base has replaced them.
            return indexes
    raise StoreError("RemoteFailed", f"{store.url}/{INDEX} lists files that do not exist: check the storage service")


def read_index_files(store: Store, keys: Sequence[str]) -> list[Index]:
    """Return the given index files, as far as they exist. Raises StoreError."""
    with ThreadPoolExecutor(_CONCURRENT_READS, "bucket-index") as pool:
        found = zip(keys, pool.map(lambda key: store.get(key, MAX_INDEX_BYTES), keys), strict=True)
        return [_decode_index(data, f"{store.url}/{key}") for key, data in found if data is not None]


def merge_indexes(indexes: list[Index]) -> Index:
    """Return the first index with the highest version of each file."""
    files: dict[str, StoredFile] = {}
    for index in indexes:
        for name, file in index.files.items():
            if name not in files or file.version > files[name].version:
                files[name] = file
    return replace(indexes[0], files=files)


def _decode_index(data: bytes, url: str) -> Index:
    def decode_files(entries: Mapping[str, Any]) -> dict[str, StoredFile]:
        if any({"", ".", ".."} & set(name.split("/")) for name in entries):
            raise ValueError("a path leaves the job's directory")
        return {name: StoredFile(**file) for name, file in entries.items()}

    try:
        body = parse_versioned(data)
        snapshots = body.get("snapshots") or [{"replaced": {}}]
        body["snapshots"] = tuple(Snapshot(**s | {"replaced": decode_files(s["replaced"])}) for s in snapshots)
        body["reads"] = {name: FileRead(**read) for name, read in body["reads"].items() if "time" in read}
        body |= {name: tuple(body.get(name, ())) for name in ("job_uids", "rolled_back", "conflicts")}
        body["files"] = decode_files(body["files"])
        return Index(**body)
    except LaterFormatError as error:
        raise StoreError("RemoteFailed", f"{url} cannot be read, because {error}: use that release") from None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise StoreError("RemoteFailed", f"{url} is damaged ({error}): restore it, or use another job name") from None
