"""`PodFiles` stores one pod's job directory in the bucket, and fills it from there. The agent calls it.

It covers the script's files, the logs and the runtime's small records. `CheckpointStore` stores the checkpoints, and
`index` describes the layout. Each commit is the state of the directory at one moment, as a volume is after a crash.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import stat
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from disttrain_contract import paths
from disttrain_runtime import run_record
from disttrain_runtime.checkpoint.remote.index import (
    BASE,
    FILES,
    LATEST,
    MAX_INDEX_BYTES,
    START,
    Generation,
    Index,
    Listing,
    StoredFile,
    decode_index,
    find_conflicts,
    find_stale_reads,
    list_generations,
    merge_indexes,
    read_indexes,
    write_index,
)
from disttrain_runtime.checkpoint.remote.store import Store, StoreError
from disttrain_runtime.checkpoint.remote.view import list_checkpoint_files
from disttrain_runtime.errors import FencedError
from disttrain_runtime.run_record import Action, RunRecord
from disttrain_runtime.system.durable import CHUNK, write_file
from disttrain_runtime.system.open_times import OpenTimes
from disttrain_runtime.system.procfs import list_written_files

CONCURRENT_FILES = 4
MAX_OPEN_FILES = 256
"""The most files that an upload holds open, so that the script may delete or replace them in the meantime."""
SMALL_FILE_BYTES = 1024 * 1024
LOG_BYTES_PER_SECOND = 100_000
"""An object cannot be appended to, so a large log is uploaded less often."""
_LEAVING = "leaving-"
_STAGE = r"(?P<stage>stages/[^/]+/|)"
_LOG = re.compile(rf"{paths.LOGS}/(incarnation-\d+|{paths.AGENT_LOGS})/.*")
_NEVER_STORED = re.compile(rf"{_STAGE}{re.escape(paths.TRANSFERS)}|{re.escape(paths.PREPARATION)}|(.*/)?__pycache__")
_CHECKPOINT_STORE_FILES = re.compile(
    rf"{_STAGE}((fence|run)\.json|(fence|emergency)\.lock"
    rf"|{paths.CHECKPOINTS}/({paths.CALL_PREFIX}\d+/)?(step-\d{{8,}}|\.(writing|removing|replacing)-.*))"
)
_RECORDS = re.compile(
    rf"({paths.LOGS}|{paths.PREVIOUS_RUNS})/.*|{_STAGE}({paths.TENSORBOARD}/.*"
    rf"|{paths.CHECKPOINTS}/({paths.CALL_PREFIX}\d+|rejected)/[^/]+)"
)
"""What the runtime writes by itself. It is no reason to refuse a different run."""

Signature = tuple[int, int, int, int]
"""The inode, size, modification time and mode of a file."""


def read_signature(status: os.stat_result) -> Signature:
    """Return what shows that a file has changed."""
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_mode


class PodFiles:
    """One pod's job directory and its copy in the bucket. Methods raise StoreError and OSError, and may be repeated.

    Create it when the source is in place, which is then not uploaded. In each incarnation, call `begin`, `write_base`
    on the first worker, `upload`, and `download` once `is_ready`. Then call `upload` from time to time.
    """

    def __init__(self, connect: Callable[[], Store], job_dir: Path, job_uid: str) -> None:
        """`connect` is called for each operation, because credentials may have been renewed."""
        self._connect = connect
        self._job_dir = job_dir
        self._job_uid = job_uid
        self._token = uuid.uuid4().hex[:8]
        self._generation: Generation | None = None
        self._worker = 0
        self._has_started = False
        self._unscanned = {name for name in (paths.PACKAGES, paths.SOURCES) if (job_dir / name).exists()}
        self._signatures = {name: read_signature(s) for name, s in self._scan().items() if not _LOG.fullmatch(name)}
        """The files as they were when they were last uploaded or downloaded."""
        self._stored: dict[str, StoredFile] = {}
        self._changes: dict[str, StoredFile] = {}
        self._published = set(self._signatures)
        """The paths that another index or the source may have, so that their deletion must be recorded."""
        self._uploaded: dict[str, tuple[Signature, StoredFile]] = {}
        """What has been uploaded, but not committed."""
        self._obsolete: set[str] = set()
        self._rewritten: set[str] = set()
        """The files that have changed during an upload. They are copied first from then on."""
        self._log_times: dict[str, float] = {}
        self._is_dirty = False
        self._opened = OpenTimes()
        self._first_versions: dict[str, int] = {}

    # Incarnations

    def begin(self, incarnation: int, worker: int, run: RunRecord, resume: str, *, was_member: bool = True) -> None:
        """Join an incarnation as the worker with this group rank. Nothing is written.

        Raises:
            RunChangedError: The files are from a different run, and the policy `resume` forbids using them.
            FencedError: A newer incarnation owns the files.
        """
        store = self._connect()
        listing = list_generations(store)
        numbers = {generation.job_uid: generation.job_number for generation in listing}
        number = self._generation.job_number if self._generation else max(numbers.values(), default=0) + 1
        generation = Generation(numbers.get(self._job_uid, number), incarnation, self._job_uid)
        _check_fence(generation, listing)
        if self._job_uid not in numbers:
            _build_base(store, run, resume)
        if not was_member:
            self._changes.clear()
            self._uploaded.clear()
            self._obsolete.clear()
        self._generation = generation
        self._worker = worker
        self._has_started = False
        self._is_dirty = True
        self._published |= self._changes.keys()

    def write_base(self, run: RunRecord, resume: str) -> None:
        """Fence the older incarnations, and take over their files."""
        assert self._generation is not None
        store = self._connect()
        store.put(self._generation.locate("claim"), b"\n")  # From here on, no older incarnation deletes an object.
        write_index(store, self._generation.locate(BASE), _build_base(store, run, resume))

    def is_ready(self, workers: int) -> bool:
        """Return whether the base exists, and the first `workers` pods have uploaded what they had."""
        assert self._generation is not None
        listing = list_generations(self._connect())
        _check_fence(self._generation, listing)
        return {BASE, *(f"{START}{worker}.json" for worker in range(workers))} <= {*listing.get(self._generation, ())}

    def announce_exit(self, *, is_done: bool) -> None:
        """Ask the next incarnation to wait for this pod's last upload. Call this repeatedly, from any thread."""
        if (generation := self._generation) is not None:
            self._connect().put(generation.locate(_LEAVING + self._token), b"" if is_done else uuid.uuid4().bytes)

    def read_announced_exits(self) -> set[bytes]:
        """Return a value for each other pod that has yet to make its last upload. It changes while the pod lives."""
        store = self._connect()
        listing = list_generations(store)
        keys = [generation.locate(name) for generation in listing for name in listing[generation]]
        return {*filter(None, (store.get(key, 64) for key in keys if f"/{_LEAVING}" in key and self._token not in key))}

    def delete_leftovers(self, *, is_complete: bool) -> None:
        """Delete older indexes. If all workers are ready, also delete what older incarnations never committed."""
        assert self._generation is not None
        store = self._connect()
        for generation, names in list_generations(store).items():
            store.delete(generation.locate(name) for name in names if generation < self._generation)
        if is_complete:
            position = [self._generation.job_number, self._generation.incarnation]
            matches = filter(None, (re.match(rf"{FILES}/(\d+)-(\d+)-.*", key) for key in store.list_files(FILES)))
            older = {match[0] for match in matches if [int(match[1]), int(match[2])] < position}
            store.delete(older - {file.key for index in read_indexes(store) for file in index.files.values()})

    def find_conflicts(self) -> tuple[list[str], list[str]]:
        """Return the files that this pod and another one have both written, and those that a pod has read too old."""
        assert self._generation is not None
        store = self._connect()
        names = set(list_generations(store).get(self._generation, ())) - {f"{LATEST}{self._worker}.json"}
        keys = [self._generation.locate(name) for name in names if name.startswith(LATEST)]
        others = [decode_index(data, key) for key in keys if (data := store.get(key, MAX_INDEX_BYTES))]
        written = find_conflicts(self._changes, others)
        read = find_stale_reads([self._build_index(), *others])
        return [name for name in written if not _RECORDS.fullmatch(name)], read

    def _build_index(self) -> Index:
        reads = {
            name: StoredFile(sha256=file.sha256, version=opened, downloaded_version=file.version)
            for name, opened in self._opened.times.copy().items()
            if (file := self._stored.get(name)) is not None and file is not self._changes.get(name)
        }
        return Index(files=self._changes, reads=reads)

    # Uploading

    def is_being_written(self) -> bool:
        """Return whether a large file has just changed, so that a commit could replace it with an incomplete one."""
        return any(
            abs(time.time() - status.st_ctime) < 1.0  # noqa: TID251 - files have wall-clock times
            and max(status.st_size, self._stored.get(name, StoredFile()).size) > SMALL_FILE_BYTES
            and not _RECORDS.fullmatch(name)
            for name, status in self._scan().items()
        )

    def upload(self, *, is_final: bool = False) -> bool:
        """Commit the changes in the directory. Return False if a file changed during its upload, which prevents that.

        Raises:
            FencedError: A newer incarnation owns the files, so the commit does not count.
        """
        if self._generation is None:
            return True
        found = self._scan()
        changed = {
            name: status
            for name, status in found.items()
            if read_signature(status) != self._signatures.get(name) and (is_final or self._is_due(name, status))
        }
        deleted = self._signatures.keys() - found.keys()
        if not (changed or deleted or self._is_dirty or is_final):
            return True
        store = self._connect()
        if not self._upload_files(store, changed):
            return False
        for name, status in changed.items():
            self._signatures[name], file = self._uploaded.pop(name)
            self._record_change(name, replace(file, version=status.st_ctime_ns))
        for name in deleted:
            del self._signatures[name]
            self._record_change(name, StoredFile())
        self._obsolete |= {file.key for _, file in self._uploaded.values()}
        self._uploaded.clear()
        self._commit(store, self._generation)
        return True

    def _is_due(self, name: str, status: os.stat_result) -> bool:
        last = self._log_times.get(name)
        return last is None or time.monotonic() - last >= status.st_size / LOG_BYTES_PER_SECOND

    def _record_change(self, name: str, file: StoredFile) -> None:
        if _LOG.fullmatch(name):  # A later pod of this worker starts the file anew.
            self._log_times[name] = time.monotonic()
            name = name.replace(".log", f".{self._token}.log")
        old = self._stored.get(name, StoredFile())
        seen = old.downloaded_version if self._changes.get(name) is old else old.version
        version = max(file.version, old.version + 1)
        first = self._first_versions.setdefault(name, version) if file.key else 0
        self._stored[name] = replace(file, version=version, downloaded_version=seen, first_version=first)
        self._changes[name] = self._stored[name]
        if not self._has_started:
            self._published.add(name)
        if file.is_deleted and name not in self._published:
            del self._changes[name], self._stored[name]
        self._obsolete.add(old.key)
        self._is_dirty = True

    def _commit(self, store: Store, generation: Generation) -> None:
        name = f"{LATEST if self._has_started else START}{self._worker}.json"
        write_index(store, generation.locate(name), self._build_index())
        listing = list_generations(store)
        _check_fence(generation, listing)
        self._has_started = True
        self._is_dirty = False
        if generation == max(listing, default=None):
            with suppress(StoreError):
                store.delete(self._obsolete - {""})
                self._obsolete.clear()

    def _upload_files(self, store: Store, changed: Mapping[str, os.stat_result]) -> bool:
        assert self._generation is not None
        folder = f"{FILES}/{self._generation.prefix}-{uuid.uuid4().hex[:8]}"
        known = {name: signature for name, (signature, _) in self._uploaded.items()}
        names = [name for name, status in changed.items() if known.get(name) != read_signature(status)]
        names.sort(key=lambda name: (name in self._rewritten, changed[name].st_mtime_ns), reverse=True)

        def upload_file(name: str) -> bool:
            status = changed[name]
            file = StoredFile(modified_ns=status.st_mtime_ns, mode=stat.S_IMODE(status.st_mode))
            is_intact = True
            if stat.S_ISLNK(status.st_mode):
                file = replace(file, link=str((self._job_dir / name).readlink()))
            else:
                with sources.get(name) or (self._job_dir / name).open("rb") as source:
                    file = _send(store, source, replace(file, key=f"{folder}/{_make_key(name)}"))
                    is_intact = name in copied or read_signature(os.fstat(source.fileno())) == read_signature(status)
            if name in self._uploaded:
                self._obsolete.add(self._uploaded[name][1].key)
            self._uploaded[name] = (read_signature(status), file)
            if not is_intact:
                self._rewritten.add(name)
            return is_intact

        sources: dict[str, BinaryIO] = {}
        copied: set[str] = set()
        with suppress(FileNotFoundError), ExitStack() as stack:
            for name in (name for name in names[:MAX_OPEN_FILES] if stat.S_ISREG(changed[name].st_mode)):
                sources[name] = stack.enter_context((self._job_dir / name).open("rb"))
                if name in self._rewritten or changed[name].st_size <= SMALL_FILE_BYTES:
                    copy = stack.enter_context(tempfile.TemporaryFile(dir=self._make_transfer_directory()))
                    shutil.copyfileobj(sources[name], copy)
                    copy.seek(0)
                    sources[name] = copy
                    copied.add(name)
            pool = stack.enter_context(ThreadPoolExecutor(CONCURRENT_FILES))
            return sum(pool.map(upload_file, names)) == len(names)
        return False

    def _scan(self) -> dict[str, os.stat_result]:
        found = {}
        pending = [""]
        while pending:
            parent = pending.pop()
            with suppress(FileNotFoundError, NotADirectoryError), os.scandir(self._job_dir / parent) as entries:
                for entry in entries:
                    name = parent + entry.name
                    if self._is_excluded(name):
                        continue
                    if entry.is_dir(follow_symlinks=False):
                        pending += [] if os.path.ismount(entry.path) else [f"{name}/"]
                    elif entry.is_symlink() or entry.is_file():
                        with suppress(FileNotFoundError):
                            found[name] = entry.stat(follow_symlinks=False)
        return found

    def _is_excluded(self, name: str) -> bool:
        if match := _CHECKPOINT_STORE_FILES.fullmatch(name):  # Any other script may use these names for its own files.
            return (self._job_dir / match["stage"] / paths.CHECKPOINT_TRANSFERS).exists()
        return name in self._unscanned or _NEVER_STORED.fullmatch(name) is not None

    def _make_transfer_directory(self) -> Path:
        directory = self._job_dir / paths.TRANSFERS
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    # Downloading

    def download(self) -> None:
        """Give the directory the files with which the incarnation starts. Before `begin`, this only saves time."""
        store = self._connect()
        index = merge_indexes(read_indexes(store, at_start_of=self._generation))
        while self._job_uid in index.job_uids and (missing := self._apply(store, index)):
            tried = index.files
            index = merge_indexes(read_indexes(store))  # A pod that is already running may have replaced them.
            if name := next((name for name in missing if index.files.get(name) == tried[name]), ""):
                raise StoreError(
                    "RemoteFailed",
                    f"{store.url}/{tried[name].key} is missing or does not match its digest: restore it, or start "
                    "from step 0 with --fresh",
                )
        self._first_versions.clear()
        for name, file in sorted(self._stored.items(), key=lambda item: -item[1].version):
            if file.key and not _RECORDS.fullmatch(name):
                self._opened.watch(name, self._job_dir / name)

    def _apply(self, store: Store, index: Index) -> list[str]:
        """Bring the directory to the state of `index`, and return the files that could not be read."""
        in_use = list_written_files(os.getpid())  # Such as the file of a `tee` that outlives the ranks.
        wanted = {
            name: file
            for name, file in (dict.fromkeys(self._stored, StoredFile()) | dict(index.files)).items()
            if file != self._stored.get(name) and not _is_only_in_bucket(name) and self._job_dir / name not in in_use
        }
        self._published |= wanted.keys()
        for name in [name for name, file in wanted.items() if file.is_deleted]:
            if self._signatures.pop(name, None) is not None:
                self._delete(name)
            self._stored[name] = wanted.pop(name)
        with ThreadPoolExecutor(CONCURRENT_FILES) as pool:
            results = pool.map(lambda name: self._download_file(store, name, wanted[name]), wanted)
            return [name for name, is_intact in zip(wanted, results, strict=True) if not is_intact]

    def _delete(self, name: str) -> None:
        (self._job_dir / name).unlink(missing_ok=True)
        with suppress(OSError):  # A script would take an emptied directory for a checkpoint.
            for parent in (self._job_dir / parent for parent in list(Path(name).parents)[:-1]):
                if not Path.cwd().is_relative_to(parent):
                    parent.rmdir()

    def _download_file(self, store: Store, name: str, file: StoredFile) -> bool:
        target = self._job_dir / name
        if not target.parent.resolve().is_relative_to(self._job_dir.resolve()):
            return False
        temporary = self._make_transfer_directory() / uuid.uuid4().hex
        try:
            if file.link:
                temporary.symlink_to(file.link)
            elif write_file(temporary, store.read(file.key)) == (file.size, file.sha256):
                temporary.chmod(file.mode & 0o777)
                os.utime(temporary, ns=(file.modified_ns, file.modified_ns))
            else:
                return False
            target.parent.mkdir(parents=True, exist_ok=True)
            temporary.replace(target)
        finally:
            temporary.unlink(missing_ok=True)
        self._signatures[name] = read_signature(target.lstat())
        self._stored[name] = file
        return True


def _is_only_in_bucket(name: str) -> bool:
    return name.startswith(f"{paths.PREVIOUS_RUNS}/files-before-") or _LOG.fullmatch(name) is not None


def _build_base(store: Store, run: RunRecord, resume: str) -> Index:
    """Return the current files, after applying the policy `resume` to those of an earlier job."""
    old = merge_indexes(read_indexes(store))
    record = run_record.encode_record(run).decode()
    if run.job_uid in old.job_uids:
        return replace(old, run=record)
    files = {name: file for name, file in old.files.items() if not file.is_deleted}
    recorded = run_record.decode_record(old.run.encode())
    has_saved = bool(run.source_digest) and not all(map(_RECORDS.fullmatch, files))
    has_saved = has_saved or bool(old.job_uids and list_checkpoint_files(store, old.job_uids))
    action = run_record.choose_action(resume, recorded, run, has_checkpoints=has_saved)
    if action is Action.REFUSE:
        raise run_record.build_refusal(store.url, recorded, run)
    if action is Action.USE:
        return Index(files=files, run=record, job_uids=(*old.job_uids, run.job_uid))
    archive = f"{paths.PREVIOUS_RUNS}/files-before-{run.job_uid}"
    files = {name if _is_only_in_bucket(name) else f"{archive}/{name}": file for name, file in files.items()}
    return Index(files=files, run=record, job_uids=(run.job_uid,))


def _check_fence(own: Generation, listing: Listing) -> None:
    owner = max((generation for generation in listing if BASE in listing[generation]), default=own)
    if owner > own:
        raise FencedError(
            f"incarnation {own.incarnation} was overtaken: the files in the bucket now belong to incarnation "
            f"{owner.incarnation} of job uid {owner.job_uid}",
            fenced_by=owner.incarnation if owner.job_uid == own.job_uid else None,
        )


def _make_key(name: str) -> str:
    """Return a name that every store accepts, which for an ordinary path is that path."""
    safe = re.sub(r"[^A-Za-z0-9._/=+-]", "_", name)[:200]
    return name if safe == name else f"{safe}-{hashlib.sha256(os.fsencode(name)).hexdigest()[:16]}"


def _send(store: Store, source: BinaryIO, file: StoredFile) -> StoredFile:
    digest = hashlib.sha256()
    size = os.fstat(source.fileno()).st_size

    def read_chunks() -> Iterator[bytes]:
        while chunk := source.read(min(CHUNK, size - source.tell())):
            digest.update(chunk)
            yield chunk

    store.write(file.key, read_chunks(), size)
    return replace(file, size=source.tell(), sha256=digest.hexdigest())
