"""`PodFiles` stores one pod's job directory in the bucket, and fills it from there. The agent calls it.

It covers the script's files, the logs and the runtime's small records. `CheckpointStore` stores the checkpoints, and
`index` describes the layout. A pod keeps the earlier states of its files until `cut` can use a later one.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import stat
import tempfile
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import BinaryIO, NamedTuple

from disttrain_contract import paths
from disttrain_contract.env import ResumePolicy
from disttrain_contract.messages import FileWarning
from disttrain_runtime import run_record
from disttrain_runtime.checkpoint.job_success import has_all_marks
from disttrain_runtime.checkpoint.manifest import FileEntry, RejectedError
from disttrain_runtime.checkpoint.remote.listing import FILES, StoredFile, list_checkpoint_files
from disttrain_runtime.checkpoint.remote.objects import (
    SMALL_FILE_BYTES,
    add_file,
    delete_files,
    list_holds,
    locate_data,
    mark_damaged,
)
from disttrain_runtime.checkpoint.remote.store import Store, StoreError
from disttrain_runtime.checkpoint.script_record import list_older_checkpoints
from disttrain_runtime.errors import FencedError
from disttrain_runtime.instrumentation.files import journal
from disttrain_runtime.optional.bucket import conflicts, kinds, lost_outputs
from disttrain_runtime.optional.bucket.cut import choose_files, find_cut
from disttrain_runtime.optional.bucket.index import (
    BASE,
    LATEST,
    MAX_INDEX_BYTES,
    FileRead,
    Generation,
    Index,
    Listing,
    Snapshot,
    list_generations,
    merge_indexes,
    read_index_files,
    read_indexes,
    write_index,
)
from disttrain_runtime.optional.bucket.missed_files import LookupLog
from disttrain_runtime.optional.bucket.read_tracker import Read, ReadTracker
from disttrain_runtime.run_record import Action, RunRecord
from disttrain_runtime.system.durable import CHUNK, Signature, read_signature, write_file
from disttrain_runtime.system.procfs import list_written_files

CONCURRENT_FILES = 4
MAX_OPEN_FILES = 256
"""The most files that an upload holds open, so that the script may delete or replace them in the meantime."""
LOG_BYTES_PER_SECOND = 100_000
"""An object cannot be appended to, so a large log is uploaded less often."""
MAX_SNAPSHOTS = 8
MAX_READS = 2048
"""The number of recently read files in an index."""
OPEN_SAVE_NS = 30 * 10**9
"""How long the files of a save must stay the same to count as complete, if no step has followed it."""
_LEAVING = "leaving-"
_READY = "ready-"
_CUT = "cut.json"
_NEVER_STORED = re.compile(
    rf"{kinds.STAGE}{re.escape(paths.TRANSFERS)}|{re.escape(paths.PREPARATION)}|(.*/)?__pycache__"
)
_CHECKPOINT_STORE_FILES = re.compile(
    rf"{kinds.STAGE}((fence|run)\.json|(fence|emergency)\.lock"
    rf"|{paths.CHECKPOINTS}/({paths.CALL_PREFIX}\d+/)?(step-\d{{8,}}|\.(writing|removing|replacing)-.*))"
)


class _Place(NamedTuple):
    generation: Generation
    worker: int
    workers: int


class _Upload(NamedTuple):
    signature: Signature
    file: StoredFile
    is_appended: bool


class PodFiles:
    """One pod's job directory and its copy in the bucket. Methods raise StoreError and OSError, and may be repeated.

    Create it when the source is in place, which is then not uploaded. In each incarnation, call `begin`, a final
    `upload` and `announce_ready`. The first worker calls `write_base` once it `has_all_workers`, and every pod calls
    `enter` once it `has_base`. Then call `upload` from time to time, and `compare_pods` on the first worker.
    """

    def __init__(self, connect: Callable[[], Store], job_dir: Path, job_uid: str) -> None:
        """`connect` is called for each operation, because credentials may have been renewed."""
        self._connect = connect
        self._job_dir = job_dir
        self._job_uid = job_uid
        self._token = uuid.uuid4().hex[:8]
        self._generation: Generation | None = None
        """The one to which this pod uploads."""
        self._next: _Place | None = None
        self._base = Index()
        self._worker = 0
        self._reads = ReadTracker(job_dir)
        self._lookups = LookupLog(job_dir)
        self._unscanned = {name for name in (paths.PACKAGES, paths.SOURCES) if (job_dir / name).exists()}
        self._signatures = {name: read_signature(s) for name, s in self._scan().items() if not kinds.is_pod_log(name)}
        """The files as they were when they were last uploaded or downloaded."""
        self._source = frozenset(self._signatures)
        self._source_digests: dict[str, str] = {}
        self._stored: dict[str, StoredFile] = {}
        self._changes: dict[str, StoredFile] = {}
        self._snapshots = [Snapshot()]
        self._cut: list[int] = []
        """The start of each worker's snapshot in the latest known cut."""
        self._uploaded: dict[str, _Upload] = {}
        """The files that have been uploaded, but not committed."""
        self._obsolete: set[str] = set()
        """The objects to delete once no snapshot needs them."""
        self._rewritten: set[str] = set()
        """The files that have changed during an upload. They are copied first from then on."""
        self._changed_kinds: set[str] = set()
        self._log_times: dict[str, float] = {}
        self._committed: Index | None = None
        self._skipped: set[str] = set()
        """The files that the last incarnation has done without."""

    # Incarnations

    def begin(self, incarnation: int, worker: int, workers: int, run: RunRecord, resume: str) -> None:
        """Prepare to join an incarnation as the worker with this group rank. Nothing is written.

        Raises:
            RunChangedError: The files are from a different run, and the policy `resume` forbids using them.
            FencedError: A newer incarnation owns the files.
        """
        store = self._connect()
        listing = list_generations(store)
        numbers = {generation.job_uid: generation.job_number for generation in listing}
        number = self._next.generation.job_number if self._next else max(numbers.values(), default=0) + 1
        generation = Generation(numbers.get(self._job_uid, number), incarnation, self._job_uid)
        _check_fence(generation, listing)
        if self._generation is None:
            _build_base(store, generation, run, resume)
        self._next = _Place(generation, worker, workers)

    def announce_ready(self) -> None:
        """Tell the first worker that this pod has uploaded all that it had."""
        assert self._next is not None
        self._connect().put(self._next.generation.locate(f"{_READY}{self._next.worker}"), b"\n")

    def has_all_workers(self) -> bool:
        """Return whether all pods of the next incarnation are ready."""
        assert self._next is not None
        return {f"{_READY}{worker}" for worker in range(self._next.workers)} <= self._list_next()

    def has_base(self) -> bool:
        """Return whether the first worker has chosen the files of the next incarnation."""
        return BASE in self._list_next()

    def _list_next(self) -> set[str]:
        assert self._next is not None
        listing = list_generations(self._connect())
        _check_fence(self._next.generation, listing)
        return set(listing.get(self._next.generation, ()))

    def write_base(self, run: RunRecord, resume: str) -> None:
        """Fence the older incarnations, and take over their files. Raises StaleFileError like `compare_pods`."""
        assert self._next is not None
        generation, _, workers = self._next
        store = self._connect()
        store.put(generation.locate("claim"), b"\n")  # From here on, no older incarnation deletes an object.
        base = _build_base(store, generation, run, resume)
        write_index(store, generation.locate(BASE), replace(base, workers=workers))

    def enter(self, *, has_ranks: bool = False) -> None:
        """Download the files of the next incarnation, and upload to it from now on.

        Args:
            has_ranks: Whether the ranks have not waited for this. Only the copies of other pods' files are replaced.
        """
        assert self._next is not None
        store = self._connect()
        base = read_indexes(store)[0]
        self._list_next()  # This raises if the base belongs to a later incarnation.
        files = {**dict.fromkeys(self._stored, StoredFile()), **base.files}
        if has_ranks:
            found = self._scan()
            copies = (self._stored.keys() & found.keys()) - self._changes.keys()
            unchanged = (name for name in copies if self._signatures.get(name) == read_signature(found[name]))
            files = {name: files[name] for name in unchanged if files[name].version > self._stored[name].version}
        elif worker := self._next.worker:
            unneeded = {name for name in self._find_older_checkpoints(store, files) if files[name].worker != worker}
            # If the job has failed again without a new checkpoint, the script may have missed one of them.
            self._skipped = set() if unneeded == self._skipped else unneeded
            files = {name: file for name, file in files.items() if name not in self._skipped}
        self._download(store, files)
        keys = {file.key for file in base.files.values()}
        for name, file in self._changes.items():
            is_newer = file.version > base.files.get(name, StoredFile()).version
            if self._stored.get(name) is file and name in self._signatures and is_newer and file.key not in keys:
                self._signatures[name] = (0, 0, 0, 0)  # Its upload came too late for the base.
        self._base, self._generation, self._worker = base, self._next.generation, self._next.worker
        self._changes, self._snapshots, self._cut, self._uploaded, self._obsolete = {}, [Snapshot()], [], {}, set()
        self._committed = None
        self._make_transfer_directory()  # Creating it later would look like a change of all files.
        self._scan()  # This watches the new folders before the ranks start.
        self._reads.clear()
        self._lookups.clear()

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

    def delete_leftovers(self) -> None:
        """Delete the indexes of older incarnations, and their objects that the base does not list."""
        assert self._generation is not None
        store = self._connect()
        for generation, names in list_generations(store).items():
            store.delete(generation.locate(name) for name in names if generation < self._generation)
        position = [self._generation.job_number, self._generation.incarnation]
        holders = {key: key for key in store.list_files(FILES)} | {k: h.holder for k, h in list_holds(store).items()}
        matches = {key: re.match(rf"{FILES}/(\d+)-(\d+)-", holder) for key, holder in holders.items()}
        older = {key for key, match in matches.items() if match and [int(match[1]), int(match[2])] < position}
        delete_files(store, older - {file.key for file in self._base.files.values()})

    def compare_pods(self) -> FileWarning | None:
        """Compare the uploads of all pods, tell them which snapshots they can drop, and return any risk to the result.

        Raises:
            StaleFileError: A pod has read an outdated file.
        """
        assert self._generation is not None
        store, workers = self._connect(), self._base.workers
        if workers == 1:
            return conflicts.describe_risks(self._base, [self._committed] if self._committed else [])
        indexes = read_index_files(store, [self._generation.locate(f"{LATEST}{n}.json") for n in range(workers)])
        conflicts.check_reads(self._base, indexes)
        if len(indexes) == workers and all(index.has_succeeded for index in indexes):
            lost = lost_outputs.find_lost_writes(indexes, conflicts.find_conflicts(indexes))
            if hidden := lost_outputs.name_other_versions(indexes, lost, f"{kinds.ARCHIVE}-{self._job_uid}"):
                own = next(index for index in indexes if index.worker == self._worker)
                self._commit(store, self._generation, replace(own, files={**own.files, **hidden}))
            needed = {file.key for file in merge_indexes([self._base, *indexes]).files.values()}
            with suppress(StoreError):
                replaced = {key for index in indexes for key in _list_replaced(index.snapshots)}
                delete_files(store, replaced - needed - {""})
        elif len(indexes) == workers and self._worker == 0:
            chosen = list(zip(indexes, find_cut(indexes, workers), strict=True))
            cut = [index.snapshots[position].start for index, position in chosen]
            # A pod must not drop its snapshot for lack of room before it has heard of the cut.
            is_kept = all(position < 2 or len(i.snapshots) - position <= MAX_SNAPSHOTS // 2 for i, position in chosen)
            if is_kept and cut != self._cut:
                store.put(self._generation.locate(_CUT), json.dumps(cut).encode())
                self._cut = cut
        return conflicts.describe_risks(self._base, indexes)

    # Uploading

    def is_being_written(self) -> bool:
        """Return whether a large file has just changed, so that a commit could replace it with an incomplete one."""
        return any(
            abs(time.time() - status.st_ctime) < 1.0  # noqa: TID251 - files have wall-clock times
            and max(status.st_size, self._stored.get(name, StoredFile()).size) > SMALL_FILE_BYTES
            and not kinds.is_record(name)
            for name, status in self._scan().items()
        )

    def upload(self, *, is_final: bool = False, has_succeeded: bool = False) -> bool:
        """Commit the changes in the directory. Return False if a file changed during its upload, which prevents that.

        Args:
            is_final: Whether the ranks have ended.
            has_succeeded: Whether they have done so with success.

        Raises:
            FencedError: A newer incarnation owns the files, so the commit does not count.
        """
        if self._generation is None:
            return True
        reads = self._reads.list_reads()
        scan_time = time.time_ns()
        found = self._scan()
        changed = {
            name: status
            for name, status in found.items()
            if read_signature(status) != self._signatures.get(name) and (is_final or self._is_due(name, status))
        }
        deleted = self._signatures.keys() - found.keys()
        own = {*self._changes, *changed}
        is_saving = any(journal.has_open_save(self._job_dir / name) for name in own if kinds.is_journal(name))
        store = self._connect()
        try:
            with self._open_files(changed) as sources:
                # A copy may be newer than the scan, so the times are read after it.
                times = {name: self._read_change_time(name) for name in {*changed, *deleted}}
                if not self._upload_files(store, changed, sources):
                    return False
        except FileNotFoundError:
            return False
        uploads = {name: self._uploaded.pop(name) for name in changed}
        self._obsolete |= {upload.file.key for upload in self._uploaded.values()}
        self._uploaded.clear()
        appended = {name for name, upload in uploads.items() if upload.is_appended and not kinds.is_journal(name)}
        self._add_snapshot({name: times[name] for name in times.keys() - appended}, scan_time, is_saving=is_saving)
        for name, upload in uploads.items():
            self._signatures[name] = upload.signature
            self._record_change(name, replace(upload.file, version=changed[name].st_ctime_ns))
        for name in deleted:
            del self._signatures[name]
            self._record_change(name, StoredFile())
        self._drop_snapshots(store, self._generation)
        index = Index(
            files=dict(self._changes),
            worker=self._worker,
            snapshots=tuple(self._snapshots),
            is_final=is_final,
            has_succeeded=has_succeeded,
            reads=self._describe_reads(reads),
            misses_reads=not self._reads.is_complete,
            lookups=self._lookups.read() if self._base.workers > 1 else {},
        )
        self._commit(store, self._generation, index)
        return True

    def _is_due(self, name: str, status: os.stat_result) -> bool:
        last = self._log_times.get(name)
        return last is None or time.monotonic() - last >= status.st_size / LOG_BYTES_PER_SECOND

    def _read_change_time(self, name: str) -> int:
        """Return a time by which a file was written, renamed or deleted. The last two show only in its folders."""
        times = [0]
        for path in (Path(name), *Path(name).parents):
            with suppress(OSError):
                times.append((self._job_dir / path).lstat().st_ctime_ns)
        return max(times)

    def _add_snapshot(self, times: Mapping[str, int], scan_time: int, *, is_saving: bool) -> None:
        """Begin a snapshot for the changes at these times, or extend the last one. Call this before recording them."""
        if self._base.workers == 1:
            return
        names = list(filter(kinds.is_part_of_save, times))
        # A status file that changes all the time must not keep the saves beside it from being restored.
        frequent, self._changed_kinds = self._changed_kinds, set(map(journal.get_kind, names))
        starts = [
            times[name]
            for name in names
            if kinds.is_journal(name) or journal.is_state(name) or journal.get_kind(name) not in frequent
        ]
        if not starts:
            self._snapshots[-1] = replace(self._snapshots[-1], end=scan_time)
            return
        replaced = {
            name: self._changes.get(name) or replace(self._stored.get(name, StoredFile()), version=0)
            for name in names
            if name in self._stored or name not in self._source  # The bucket lacks the source's version.
        }
        self._snapshots.append(Snapshot(start=max(starts) + OPEN_SAVE_NS * is_saving, end=scan_time, replaced=replaced))

    def _drop_snapshots(self, store: Store, generation: Generation) -> None:
        """Drop the snapshots that are older than the latest cut, and the oldest of too many that follow it."""
        snapshots = self._snapshots
        if len(snapshots) > 1 and self._worker:
            with suppress(ValueError):
                self._cut = json.loads(store.get(generation.locate(_CUT), MAX_INDEX_BYTES) or b"[]")
        starts = [snapshot.start for snapshot in snapshots]
        if self._cut and self._cut[self._worker] in starts:
            del snapshots[: starts.index(self._cut[self._worker])]
            snapshots[0] = replace(snapshots[0], replaced={})
        if len(snapshots) > MAX_SNAPSHOTS:  # The one after the cut stays, because it shows how old the cut is.
            dropped, following = snapshots[2:4]
            snapshots[2:4] = [replace(following, replaced={**following.replaced, **dropped.replaced})]

    def _record_change(self, name: str, file: StoredFile) -> None:
        if kinds.is_pod_log(name):  # A later pod of this worker starts the file anew.
            self._log_times[name] = time.monotonic()
            name = name.replace(".log", f".{self._token}.log")
        old = self._stored.get(name, StoredFile())
        own = self._changes.get(name)
        version = max(file.version, old.version + 1, self._base.files.get(name, old).version + 1)
        first = min(version, self._reads.pop_write_time(name) or version)
        is_same = file.is_deleted or (file.key and file.sha256 == old.sha256)
        self._stored[name] = self._changes[name] = replace(
            file,
            version=version,
            downloaded_version=own.downloaded_version if own else old.version,
            first_version=(own.first_version if own else 0) or (0 if is_same else first),
            worker=self._worker,
        )
        if file.is_deleted and name not in self._base.files and name not in self._source:
            del self._changes[name], self._stored[name]
        if own is not None or old == self._base.files.get(name):  # Otherwise it has been rolled back, and is archived.
            self._obsolete.add(old.key)

    def _describe_reads(self, reads: Mapping[str, Read]) -> dict[str, FileRead]:
        names = (name for name in reads if name in self._stored or (name in self._source and not name.endswith(".py")))
        return {
            name: FileRead(time=reads[name][0], sha256=self._read_digest(name), listings=reads[name][1])
            for name in list(filter(kinds.is_output, names))[-MAX_READS:]
        }

    def _read_digest(self, name: str) -> str:
        if name in self._stored:
            return self._stored[name].sha256
        if name not in self._source_digests:
            digest = hashlib.sha256()
            with suppress(OSError), self._open(name) as file:
                while chunk := file.read(CHUNK):
                    digest.update(chunk)
            self._source_digests[name] = digest.hexdigest()
        return self._source_digests[name]

    def _commit(self, store: Store, generation: Generation, index: Index) -> None:
        if index == self._committed and not index.is_final:
            return
        write_index(store, generation.locate(f"{LATEST}{self._worker}.json"), index)
        listing = list_generations(store)
        _check_fence(generation, listing)
        self._committed = index
        if generation == max(listing, default=None):
            with suppress(StoreError):
                unused = self._obsolete - _list_replaced(index.snapshots)
                delete_files(store, unused - {""})
                self._obsolete -= unused

    @contextmanager
    def _open_files(self, changed: Mapping[str, os.stat_result]) -> Iterator[dict[str, BinaryIO | None]]:
        """Provide the files to upload, each opened or copied if possible. Raises FileNotFoundError."""
        known = {name: upload.signature for name, upload in self._uploaded.items()}
        names = [name for name, status in changed.items() if known.get(name) != read_signature(status)]
        names.sort(key=lambda name: (name in self._rewritten, changed[name].st_mtime_ns), reverse=True)
        sources: dict[str, BinaryIO | None] = dict.fromkeys(names)
        with ExitStack() as stack:
            for name in (name for name in names[:MAX_OPEN_FILES] if stat.S_ISREG(changed[name].st_mode)):
                sources[name] = source = stack.enter_context(self._open(name))
                if self._is_copied(name, changed[name]):
                    copy = stack.enter_context(tempfile.TemporaryFile(dir=self._make_transfer_directory()))
                    shutil.copyfileobj(source, copy)
                    copy.seek(0)
                    sources[name] = copy
            yield sources

    def _is_copied(self, name: str, status: os.stat_result) -> bool:
        return name in self._rewritten or status.st_size <= SMALL_FILE_BYTES

    def _open(self, name: str) -> BinaryIO:
        self._reads.ignore_next_open(name)
        return (self._job_dir / name).open("rb")

    def _upload_files(
        self, store: Store, changed: Mapping[str, os.stat_result], sources: Mapping[str, BinaryIO | None]
    ) -> bool:
        assert self._generation is not None
        folder = f"{FILES}/{self._generation.prefix}-{uuid.uuid4().hex[:8]}"
        locks = self._job_dir / paths.UPLOAD_LOCKS

        def upload_file(name: str) -> bool:
            status = changed[name]
            file = StoredFile(modified_ns=status.st_mtime_ns, mode=stat.S_IMODE(status.st_mode))
            is_intact, is_appended = True, False
            if stat.S_ISLNK(status.st_mode):
                file = replace(file, link=str((self._job_dir / name).readlink()))
            else:
                is_copy = sources[name] is not None and self._is_copied(name, status)
                with sources[name] or self._open(name) as source:
                    file = replace(file, key=f"{folder}/{_make_key(name)}")
                    try:
                        file, is_appended = _send(store, source, file, self._stored.get(name, StoredFile()), locks)
                    except RejectedError:
                        self._rewritten.add(name)
                        return False
                    is_intact = is_copy or read_signature(os.fstat(source.fileno())) == read_signature(status)
            if name in self._uploaded:
                self._obsolete.add(self._uploaded[name].file.key)
            self._uploaded[name] = _Upload(read_signature(status), file, is_appended)
            if not is_intact:
                self._rewritten.add(name)
            return is_intact

        with ThreadPoolExecutor(CONCURRENT_FILES) as pool:
            return sum(pool.map(upload_file, sources)) == len(sources)

    def _scan(self) -> dict[str, os.stat_result]:
        found = {}
        pending = [""]
        while pending:
            parent = pending.pop()
            if self._base.workers > 1 and not kinds.is_record(parent):
                self._reads.watch(parent.rstrip("/"))
                self._reads.ignore_next_open(parent.rstrip("/"))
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

    def prefetch(self, *, is_standby: bool = False) -> None:
        """Download the job's newest files, so that `enter` has less to do. A standby has time for all of them."""
        store = self._connect()
        if self._job_uid in (index := merge_indexes(read_indexes(store))).job_uids:
            files = {**dict.fromkeys(self._stored, StoredFile()), **index.files}
            skipped = set() if is_standby else self._find_older_checkpoints(store, files)
            self._download(store, {name: file for name, file in files.items() if name not in skipped})

    def _find_older_checkpoints(self, store: Store, files: Mapping[str, StoredFile]) -> set[str]:
        """Return the files that this pod lacks and that only the first worker can need. See `script_record`."""
        older: dict[str, int] = {}
        for match in filter(None, map(kinds.SCRIPT_RECORDS.fullmatch, files)):
            data = store.get(locate_data(key), MAX_INDEX_BYTES) if (key := files[match[0]].key) else None
            listed = list_older_checkpoints(data or b"", self._job_uid)
            older |= {match["stage"] + name: saved for name, saved in listed.items()}
        return {
            name
            for name, file in files.items()
            if older and file.key and name not in self._stored and name not in self._source
            if any(file.modified_ns <= older.get(str(path), -1) for path in (name, *Path(name).parents))
        }

    def _download(self, store: Store, files: Mapping[str, StoredFile]) -> None:
        while missing := self._apply(store, files):
            newest = merge_indexes(read_indexes(store)).files  # A pod that is already running may have replaced them.
            if damaged := [files[name].key for name in missing if newest.get(name) == files[name]]:
                for key in damaged:
                    mark_damaged(store, key)
                raise StoreError(
                    "RemoteFailed",
                    f"{store.url}/{locate_data(damaged[0])} is missing or does not match its digest: "
                    "restore it, or start from step 0 with --fresh",
                )
            files = {name: newest.get(name, StoredFile()) for name in missing}

    def _apply(self, store: Store, files: Mapping[str, StoredFile]) -> list[str]:
        """Give these files their versions, and return the files that could not be read."""
        in_use = list_written_files(os.getpid())  # Such as the file of a `tee` that outlives the ranks.
        wanted = {
            name: file
            for name, file in files.items()
            if file != self._stored.get(name) and not kinds.is_only_in_bucket(name)
            if self._job_dir / name not in in_use
        }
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
            elif write_file(temporary, store.read(locate_data(file.key))) == (file.size, file.sha256):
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


def _list_replaced(snapshots: Iterable[Snapshot]) -> set[str]:
    return {file.key for snapshot in snapshots for file in snapshot.replaced.values()}


def _build_base(store: Store, generation: Generation, run: RunRecord, resume: str) -> Index:
    """Return the latest consistent files, after applying the policy `resume` to the files of an earlier job."""
    old, *indexes = read_indexes(store)
    files, newer = choose_files(old, indexes)
    archive = f"{kinds.ARCHIVE}-{run.job_uid}"
    rolled_back = sorted(filter(kinds.is_output, newer))
    files = {**files, **{f"{archive}-start-{generation.incarnation}/{name}": newer[name] for name in rolled_back}}
    record = run_record.encode_record(run).decode()
    if run.job_uid in old.job_uids:
        conflicts.check_reads(old, indexes)
        lost = lost_outputs.find_parallel_updates(indexes)
        hidden = lost_outputs.name_other_versions(indexes, lost, f"{archive}-start-{generation.incarnation}")
        return replace(
            old,
            files={**files, **hidden},
            run=record,
            rolled_back=tuple(sorted({*lost_outputs.list_unwritten(old.rolled_back, indexes), *rolled_back})),
            conflicts=tuple(sorted({*old.conflicts, *lost})),
        )
    files = {name: file for name, file in files.items() if not file.is_deleted}
    recorded = run_record.decode_record(old.run.encode())
    has_saved = bool(run.source_digest) and not all(map(kinds.is_record, files))
    has_saved = has_saved or bool(old.job_uids and list_checkpoint_files(store, old.job_uids))
    policy = run_record.resolve_policy(resume, recorded.job_uid if recorded else "", partial(has_all_marks, files))
    action = run_record.choose_action(policy, recorded, run, has_checkpoints=has_saved)
    if action is Action.REFUSE:
        raise run_record.build_refusal(store.url, recorded, run)
    if action is Action.USE:
        return Index(files=files, run=record, job_uids=(*old.job_uids, run.job_uid), rolled_back=tuple(rolled_back))
    # After a success, the program finds its own files again, as it would on a volume.
    moved = set(filter(kinds.is_run_state, files))
    if resume == ResumePolicy.NEVER:
        moved = {name for name in files if not kinds.is_only_in_bucket(name)}
    files = {f"{archive}/{name}" if name in moved else name: file for name, file in files.items()}
    return Index(files=files, run=record, job_uids=(run.job_uid,))


def _check_fence(own: Generation, listing: Listing) -> None:
    owner = max((generation for generation in listing if BASE in listing[generation]), default=own)
    if owner > own:
        raise FencedError(
            f"start {own.incarnation} was overtaken: the files in the bucket now belong to start "
            f"{owner.incarnation} of job uid {owner.job_uid}",
            fenced_by=owner.incarnation if owner.job_uid == own.job_uid else None,
        )


def _make_key(name: str) -> str:
    """Return a name that every store accepts, which for an ordinary path is that path."""
    safe = re.sub(r"[^A-Za-z0-9._/=+-]", "_", name)[:200]
    return name if safe == name else f"{safe}-{hashlib.sha256(os.fsencode(name)).hexdigest()[:16]}"


def _send(
    store: Store, source: BinaryIO, file: StoredFile, previous: StoredFile, locks: Path
) -> tuple[StoredFile, bool]:
    """Upload a file, and return its entry and whether it only extends the previous version.

    Raises:
        RejectedError: The file has changed meanwhile.
    """
    digest = hashlib.sha256()
    size = os.fstat(source.fileno()).st_size
    prefix = ""

    def read_chunks() -> Iterator[bytes]:
        nonlocal prefix
        for end in (min(previous.size, size), size):
            prefix = digest.hexdigest()
            while chunk := source.read(min(CHUNK, end - source.tell())):
                digest.update(chunk)
                yield chunk

    if size <= SMALL_FILE_BYTES:
        store.write(file.key, read_chunks(), size)
    else:  # A checkpoint may have the same contents.
        entry = FileEntry(file.key, sum(map(len, read_chunks())), digest.hexdigest())
        file = replace(file, key=add_file(store, file.key, source, entry, locks))
        source.seek(entry.bytes)
    is_appended = 0 < previous.size < size and prefix == previous.sha256
    return replace(file, size=source.tell(), sha256=digest.hexdigest()), is_appended
