"""The index of the files that the pods of a job without a volume have stored (docs/design/0062-bucket-only.md).

    <url>/files/0001-0003-1f2e3d4c/work/out/model.safetensors   one version of a file, which never changes
    <url>/index/0001-0003-<job UID>/base.json                   all files at the start of the first job's incarnation 3
    <url>/index/0001-0003-<job UID>/start-0.json                what worker 0 has brought to that incarnation
    <url>/index/0001-0003-<job UID>/latest-0.json               what it has stored since

The job's files are those of the newest base, with the changes that follow it. A late write of an older incarnation
therefore changes nothing, and each pod's changes appear all at once.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace

from disttrain_runtime.checkpoint.remote.store import Store, StoreError

FILES = "files"
INDEX = "index"
BASE = "base.json"
START = "start-"
LATEST = "latest-"
MAX_INDEX_BYTES = 512 * 1024 * 1024
CLOCK_SKEW_NS = 10_000_000
_INDEX_KEY = re.compile(rf"{INDEX}/(\d+)-(\d+)-([^/]+)/([^/]+)")
_READ_ATTEMPTS = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredFile:
    """One version of a file or a symbolic link, or the record of its deletion."""

    key: str = ""
    """The object with the contents."""
    size: int = 0
    sha256: str = ""
    modified_ns: int = 0
    mode: int = 0o644
    link: str = ""
    version: int = 0
    """The time of the change in nanoseconds, but always above the version that it replaces. The highest one counts."""
    downloaded_version: int = 0
    """The last version of another pod that the writer had."""
    first_version: int = 0
    """The writer's first version since all pods last had the same files."""

    @property
    def is_deleted(self) -> bool:
        """Whether this only records a deletion."""
        return not self.key and not self.link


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
class Index:
    """Files by their path in the job's directory. Only a base has `run` and `job_uids`."""

    files: Mapping[str, StoredFile] = field(default_factory=dict)
    run: str = ""
    """The encoded `RunRecord` of the job."""
    job_uids: tuple[str, ...] = ()
    """The jobs that have worked on this run, with the current one last."""
    reads: Mapping[str, StoredFile] = field(default_factory=dict)
    """The downloaded files that the pod has opened. `version` is when it last did."""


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
    store.put(path, json.dumps(asdict(index)).encode())


def read_indexes(store: Store, *, at_start_of: Generation | None = None) -> list[Index]:
    """Return the newest base and the changes after it, or those that the pods have brought to a generation.

    Raises:
        StoreError: The index cannot be read.
    """
    for _ in range(_READ_ATTEMPTS):
        listing = list_generations(store)
        base = max((generation for generation in listing if BASE in listing[generation]), default=None)
        if base is None:
            return [Index()]
        keys = [base.locate(BASE)]
        for generation, names in sorted(listing.items()):
            if generation >= base and generation.job_uid == base.job_uid:
                kinds = (START,) if generation == at_start_of else (START, LATEST)
                keys += [generation.locate(name) for name in sorted(names) if name.startswith(kinds)]
        found = {key: data for key in keys if (data := store.get(key, MAX_INDEX_BYTES)) is not None}
        if len(found) == len(keys):  # Otherwise a newer generation has just replaced them.
            return [decode_index(data, f"{store.url}/{key}") for key, data in found.items()]
    raise StoreError("RemoteFailed", f"{store.url}/{INDEX} lists files that do not exist: check the storage service")


def merge_indexes(indexes: list[Index]) -> Index:
    """Return the first index with the highest version of each file."""
    files: dict[str, StoredFile] = {}
    for index in indexes:
        for name, file in index.files.items():
            if name not in files or file.version > files[name].version:
                files[name] = file
    return replace(indexes[0], files=files)


def find_conflicts(own: Mapping[str, StoredFile], others: Iterable[Index]) -> list[str]:
    """Return the files to which two pods have given different contents without seeing each other's version."""
    return sorted({
        name
        for index in others
        for name, other in index.files.items()
        if (file := own.get(name)) is not None
        and file.key and other.key and file.sha256 != other.sha256
        and other.version > file.downloaded_version and file.version > other.downloaded_version
        and not (_is_put_back(file) or _is_put_back(other))
    })  # fmt: skip


def _is_put_back(file: StoredFile) -> bool:
    """Return whether a file is older than the one it replaced, as after each pod has undone an interrupted save."""
    return 0 < file.modified_ns < file.downloaded_version


def find_stale_reads(indexes: list[Index]) -> list[str]:
    """Return the files of which a pod has read its own copy after another pod had changed them."""
    return sorted({
        name
        for reader in indexes
        for name, read in reader.reads.items()
        for writer in indexes
        if writer is not reader and (file := writer.files.get(name)) is not None
        and file.key and file.sha256 != read.sha256 and file.version > read.downloaded_version
        and file.first_version < read.version + CLOCK_SKEW_NS
    })  # fmt: skip


def decode_index(data: bytes, url: str) -> Index:
    """Parse the index file at `url`. Raises StoreError."""
    try:
        body = json.loads(data)
        files = {name: StoredFile(**file) for name, file in body["files"].items()}
        if any({"", ".", ".."} & set(name.split("/")) for name in files):
            raise ValueError("a path leaves the job's directory")
        reads = {name: StoredFile(**file) for name, file in body["reads"].items()}
        return Index(files=files, reads=reads, run=body["run"], job_uids=tuple(body["job_uids"]))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise StoreError("RemoteFailed", f"{url} is damaged ({error}): restore it, or use another job name") from None
