"""Uploads and downloads checkpoints in remote storage (s3, gs, az, abfs or file URLs). Runs in the mirror process.

    <url>/fence.json                            the current claim (see `claim`)
    <url>/checkpoints/step-00000040-1f2e3d4c/   one checkpoint, committed by writing its manifest last
    <url>/checkpoints/step-00000040-1f2e3d4c-1/ a revision, which replaces that step once it is committed
    <url>/checkpoints/spikes/<step>             a loss spike, before which retention keeps a checkpoint
    <url>/checkpoints/incomplete/<step>         the same for the first step whose state is incomplete
    <url>/checkpoints/run.json                  the run that the checkpoints belong to (see `run_record`)

A `frozen-` or `static-` file is stored apart, so that checkpoints share it (see `objects`). In a job without a volume,
so is each large file: the script's own save may have it too, and another pod may be the one that uploads it.

Object stores cannot rename directories. A job that must not resume from existing checkpoints therefore leaves them in
place and writes its run record to `checkpoints-2`, then `checkpoints-3`. The highest number is current.

Every uploaded file is read back and compared with its digest before the manifest is written. Only files that the
manifest lists are downloaded, and their names cannot point outside the directory.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO

from disttrain_contract.checkpoint_files import is_shared_file
from disttrain_contract.env import ResumePolicy
from disttrain_contract.paths import CHECKPOINTS, FENCE, MANIFEST, RUN_RECORD
from disttrain_runtime import run_record
from disttrain_runtime.checkpoint import job_success
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder, may_claim
from disttrain_runtime.checkpoint.manifest import (
    MAX_BYTES,
    ExpectedCheckpoint,
    FileEntry,
    ForeignError,
    Manifest,
    RejectedError,
    check,
    decode,
)
from disttrain_runtime.checkpoint.remote import objects
from disttrain_runtime.checkpoint.remote.claim import (
    MAX_CLAIM_BYTES,
    Claim,
    decode_claim,
    encode_claim,
    make_directory_name,
    parse_revision,
    parse_step,
    select_trusted,
)
from disttrain_runtime.checkpoint.remote.store import Store, StoreError
from disttrain_runtime.checkpoint.retention import select_expired, select_spikes
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume, is_partial
from disttrain_runtime.errors import FencedError
from disttrain_runtime.run_record import Action, RunRecord
from disttrain_runtime.system.durable import sync_directory, write_file

ABANDONED_MANIFEST = "abandoned.json"
"""The manifest of a checkpoint that `resumeFromStep` has set aside. It is neither restored nor deleted."""
CONCURRENT_FILES = 4
_UNCOMMITTED = "uncommitted:"
_NUMBERED_DIRECTORY = re.compile(rf"{CHECKPOINTS}-([1-9][0-9]{{0,8}})")


@dataclass(frozen=True, slots=True)
class FetchResult:
    """The result of a download. An empty `name` means that no valid checkpoint was found."""

    name: str = ""
    step: int = 0
    digest: str = ""
    skipped: tuple[str, ...] = ()
    foreign: tuple[str, ...] = ()
    steps: tuple[int, ...] = ()
    """All steps that the store has."""


def name_holder(directory: str, save: Manifest | FenceHolder, step: int) -> str:
    """Return the name under which a checkpoint holds its `objects`. `directory` is relative to the job's."""
    return f"{directory}/{save.job_uid}/{save.incarnation}-{step}"


class RemoteCheckpoints:
    """The remote checkpoints of one job, as seen by the holder of its fence. Methods may raise StoreError."""

    def __init__(
        self,
        store: Store,
        fence: Fence,
        run: RunRecord | None = None,
        resume: str = ResumePolicy.IF_UNFINISHED,
        verified: set[str] | None = None,
        *,
        root: Store | None = None,
        locks: Path | None = None,
    ) -> None:
        """Without `run`, the current directory is used and its record is neither checked nor written.

        `verified` collects the files that were read back, which later uploads of this process need not repeat.
        `root` is the job's directory, if `store` is below it. Only a job without a volume has `locks`.
        """
        self._root = root or store
        self._locks = locks
        self._verified = set() if verified is None else verified
        self._store = store
        self._fence = fence
        self._run = run
        self._resume = resume
        self._directory = CHECKPOINTS
        self.retention_problem = ""
        """Why `copy` could not delete an old checkpoint, or empty."""

    def prepare_upload(self) -> Claim:
        """Choose this run's directory and claim it. This needs the same permissions as `copy`."""
        if self._select_directory(restoring=False):
            self._write_record()
        return self.claim()

    def claim(self) -> Claim:
        """Claim the remote checkpoints, so that later uploads of older incarnations are ignored.

        Raises:
            FencedError: A newer incarnation has claimed them.
        """
        current = self._read_claim()
        holder = self._fence.holder
        claimant = self._fence.claimant
        if current is not None and (current.holder, current.claimant) == (holder, claimant):
            return current
        if current is not None and not may_claim(current.holder, holder):
            raise self._make_fenced_error(current)
        claim = Claim(holder, claimant, select_trusted(self._list_complete(), current))
        self._store.put(FENCE, encode_claim(claim))
        self._check_claim()
        return claim

    def copy(self, volume: Volume, step: int, keep: int, best: Sequence[int] | None = ()) -> str:
        """Upload a committed checkpoint unless it is already there, apply retention and return the manifest's digest.

        The first step of `best` that exists in either place is stored too. With None, nothing is deleted.

        Raises:
            RejectedError: The source or the uploaded copy does not match the manifest.
            FencedError: A newer incarnation has claimed the remote checkpoints.
        """
        claim = self.prepare_upload()
        for spike in select_spikes(volume.list_spikes()):
            self._store.put_if_absent(f"{self._directory}/spikes/{spike}", b"")
        if incomplete := volume.list_incomplete_steps():
            self._store.put_if_absent(f"{self._directory}/incomplete/{max(incomplete)}", b"")
        digest = self._copy_step(claim, volume, step)
        stored = set(map(parse_step, select_trusted(self._list_complete(), claim))) if best else set()
        best_step = next((s for s in best or () if s in stored or volume.path(s).exists()), None)
        if best_step is not None and best_step not in stored:
            self._copy_step(claim, volume, best_step)
        if best is not None:
            self._apply_retention(claim, step, keep, best)
        return digest

    def abandon_later_steps(self, step: int) -> None:
        """Set aside the checkpoints after a step by renaming their manifests. Raises FencedError."""
        self.prepare_upload()
        for name in self._list_complete():
            path = f"{self._directory}/{name}"
            if (parse_step(name) or 0) > step and (data := self._store.get(f"{path}/{MANIFEST}", MAX_BYTES)):
                self._check_claim()
                self._store.put(f"{path}/{ABANDONED_MANIFEST}", data)
                self._store.delete([f"{path}/{MANIFEST}"])
        markers = [*self._list_markers("spikes").items(), *self._list_markers("incomplete").items()]
        self._store.delete(key for marked_step, key in markers if marked_step > step)

    def _list_markers(self, folder: str) -> dict[int, str]:
        named = ((key.rpartition("/")[2], key) for key in self._store.list_files(f"{self._directory}/{folder}"))
        return {int(step): key for step, key in named if step.isdecimal()}

    def copy_files(self, draft: Path, step: int, files: Iterable[FileEntry]) -> None:
        """Upload one pod's files of a checkpoint. They count only once the holder of the claim writes the manifest."""
        self._select_directory(restoring=False)
        with CheckpointReader(draft) as reader:
            for entry in files:
                with reader.open_files([entry.name]) as (source,):
                    self._add_object(self._name_holder(self._fence.holder, step), source, entry)

    def _copy_step(self, claim: Claim, volume: Volume, step: int) -> str:
        with CheckpointReader(volume.path(step)) as reader:
            manifest_bytes = reader.read(MANIFEST, at_most=MAX_BYTES)
            manifest, digest = decode(manifest_bytes)
            if manifest.step != step:
                raise RejectedError(f"its manifest is for step {manifest.step}")
            existing = [name for name in select_trusted(self._list_complete(), claim) if parse_step(name) == step]
            if not any(self._is_uploaded(name, manifest_bytes) for name in existing):
                revision = self._choose_revision(existing[0], manifest.files) if existing else 0
                name = make_directory_name(step, claim.claimant, revision)
                self._upload(reader, manifest_bytes, name, is_partial=is_partial(volume.path(step)))
        return digest

    def _choose_revision(self, existing: str, files: tuple[FileEntry, ...]) -> int:
        """Return a higher revision if `existing` has other files, so that it stays valid until the upload is done."""
        data = self._store.get(f"{self._directory}/{existing}/{MANIFEST}", MAX_BYTES)
        with suppress(RejectedError):
            if data is not None and decode(data)[0].files != files:
                return parse_revision(existing) + 1
        return parse_revision(existing)

    def fetch(
        self,
        volume: Volume,
        expected: ExpectedCheckpoint,
        avoid: Collection[str],
        after: int = -1,
        only_step: int | None = None,
    ) -> FetchResult:
        """Download the newest valid checkpoint after step `after` that is not in `avoid`, and commit it.

        With `only_step`, all other checkpoints are ignored.

        Raises:
            RunChangedError: The resume policy forbids using the checkpoints. The store is unchanged.
            FencedError: A newer incarnation has claimed the store or the volume.
            OSError: The volume cannot be written.
        """
        needs_record = self._select_directory(restoring=True)
        steps = {name: parse_step(name) or 0 for name in select_trusted(self._list_complete(), self.claim())}
        names = [n for n in steps if n not in avoid and steps[n] > after and only_step in (None, steps[n])]
        fetched = self._fetch_newest(volume, expected, names)
        if needs_record and (fetched.name or not fetched.foreign):  # Checkpoints of another task keep their record.
            self._write_record()
        return replace(fetched, steps=tuple(steps.values()))

    def _select_directory(self, *, restoring: bool) -> bool:
        """Apply the resume policy once per job, and return whether the directory still lacks this job's record.

        A job that already trains from its volume is never refused. It starts a new directory instead, so that a later
        restore cannot return a checkpoint of the other run.
        """
        numbers = (_NUMBERED_DIRECTORY.fullmatch(name) for name in self._store.list_directories(""))
        number = max((int(match[1]) for match in numbers if match), default=1)
        self._directory = CHECKPOINTS if number == 1 else f"{CHECKPOINTS}-{number}"
        if (run := self._run) is None:
            return False
        data = self._store.get(f"{self._directory}/{RUN_RECORD}", run_record.MAX_RECORD_BYTES)
        recorded = run_record.decode_record(data)
        if recorded is not None and recorded.job_uid == run.job_uid:
            return False
        claim = self._read_claim()
        if not self._list_complete() or (claim is not None and claim.holder.job_uid == run.job_uid):
            return True
        policy = run_record.resolve_policy(self._resume, recorded.job_uid if recorded else "", self._has_succeeded)
        action = run_record.choose_action(policy, recorded, run, has_checkpoints=True)
        if action is Action.USE:
            return True
        if action is Action.REFUSE and restoring:
            raise run_record.build_refusal(f"{self._store.url}/{self._directory}", recorded, run)
        self._directory = f"{CHECKPOINTS}-{number + 1}"
        self._write_record()
        return False

    def _has_succeeded(self, job_uid: str) -> bool:
        if job_success.has_succeeded(self._fence.job_dir, job_uid):
            return True
        return job_success.has_all_marks(self._root.list_files(job_success.locate_marks(job_uid)), job_uid)

    def _write_record(self) -> None:
        assert self._run is not None
        self._store.put(f"{self._directory}/{RUN_RECORD}", run_record.encode_record(self._run))

    def _fetch_newest(self, volume: Volume, expected: ExpectedCheckpoint, names: Iterable[str]) -> FetchResult:
        skipped: list[str] = []
        foreign: list[str] = []
        for name in names:
            step = parse_step(name) or 0
            try:
                digest = self._download(name, step, volume, expected)
            except RejectedError as error:
                skipped.append(f"remote step {step}: {error}")
                if isinstance(error, ForeignError):
                    foreign.append(skipped[-1])
            else:
                return FetchResult(name, step, digest, tuple(skipped), tuple(foreign))
        return FetchResult(skipped=tuple(skipped), foreign=tuple(foreign))

    def _upload(self, reader: CheckpointReader, manifest: bytes, name: str, *, is_partial: bool) -> None:
        """Upload and verify the files, then the manifest. All are opened first, since retention may delete them."""
        remote_dir = f"{self._directory}/{name}"
        decoded = decode(manifest)[0]
        held = self._find_held(decoded) if is_partial else {}
        files = [entry for entry in decoded.files if entry.sha256 not in held]
        with reader.open_files([entry.name for entry in files]) as sources:
            for entry, source in zip(files, sources, strict=True):
                if is_shared_file(entry.name) or (self._locks and entry.bytes > objects.SMALL_FILE_BYTES):
                    self._add_object(self._name_holder(decoded, decoded.step), source, entry)
                else:
                    self._send_once(f"{remote_dir}/{entry.name}", source, entry)
        self._check_claim()
        self._store.put(f"{remote_dir}/{MANIFEST}", manifest)
        if self._store.get(f"{remote_dir}/{MANIFEST}", MAX_BYTES) != manifest:
            raise RejectedError("its manifest differs after the upload")
        self._verified -= {key for key in self._verified if key.startswith(_UNCOMMITTED)}
        self._check_claim()

    def _send_once(self, key: str, source: BinaryIO, entry: FileEntry) -> None:
        """Upload a file, unless an attempt that failed later has already done so."""
        version = f"{_UNCOMMITTED}{key}@{entry.sha256}"
        if version not in self._verified or self._store.size(key) != entry.bytes:
            _send_and_verify(self._store, key, source, entry)
            self._verified.add(version)

    def _name_holder(self, save: Manifest | FenceHolder, step: int) -> str:
        return name_holder(f"{self._store.url}/{self._directory}".removeprefix(f"{self._root.url}/"), save, step)

    def _find_held(self, manifest: Manifest) -> Mapping[str, str]:
        holders = objects.index_holders(self._root.list_files(objects.OBJECTS))
        return holders.get(self._name_holder(manifest, manifest.step), {})

    def _add_object(self, holder: str, source: BinaryIO, entry: FileEntry) -> None:
        """Hold an intact copy of a file. Uploading a damaged one again repairs it for all of the object's holders."""
        key = objects.locate_data(objects.add_file(self._root, holder, source, entry, self._locks))
        if not self._is_verified(key, entry):
            _send_and_verify(self._root, key, source, entry)

    def _is_verified(self, key: str, entry: FileEntry) -> bool:
        if key not in self._verified and _is_intact(self._root, key, entry):
            self._verified.add(key)
        return key in self._verified

    def _download(self, name: str, step: int, volume: Volume, expected: ExpectedCheckpoint) -> str:
        remote_dir = f"{self._directory}/{name}"
        data = self._store.get(f"{remote_dir}/{MANIFEST}", MAX_BYTES)
        if data is None:
            raise RejectedError(f"{MANIFEST} is missing")
        manifest, digest = decode(data)
        check(manifest, expected, step)
        held = self._find_held(manifest)
        draft = volume.create_draft(step)
        try:
            for entry in manifest.files:
                (draft / entry.name).parent.mkdir(parents=True, exist_ok=True)
            with ThreadPoolExecutor(CONCURRENT_FILES, "bucket-files") as pool:
                list(
                    pool.map(
                        lambda e: self._download_file(*self._locate(name, e, held), e, draft / e.name), manifest.files
                    )
                )
            write_file(draft / MANIFEST, [data])
            sync_directory(draft)
            with self._fence.locked():
                volume.commit(draft, step)
        except BaseException:
            volume.try_discard(draft)
            raise
        return digest

    def _locate(self, name: str, entry: FileEntry, held: Mapping[str, str]) -> tuple[Store, str]:
        key = held.get(entry.sha256)
        return (self._root, key) if key else (self._store, f"{self._directory}/{name}/{entry.name}")

    def _download_file(self, store: Store, path: str, entry: FileEntry, target: Path) -> None:
        try:
            if write_file(target, _read_bounded(store, path, entry)) != (entry.bytes, entry.sha256):
                raise RejectedError(f"{entry.name} does not match its digest")
        except RejectedError:
            if not is_shared_file(entry.name):
                raise
            # Older checkpoints have the same damage. The restore decides whether the model can replace the file.
            self._verified.discard(path)
            target.unlink()

    def _apply_retention(self, claim: Claim, latest: int, keep: int, best: Sequence[int]) -> None:
        """Delete expired, replaced, incomplete and untrusted directories. Errors do not fail the upload.

        The store has no lock, so the claim is checked after the listing and before each deletion. Whatever is deleted
        therefore existed before a newer incarnation could have written it.
        """
        with suppress(FencedError), self._record_retention_problem():
            trusted = select_trusted(self._list_complete(), claim)
            expired = select_expired(
                {parse_step(n) or 0 for n in trusted},
                latest,
                (),
                keep,
                best,
                spikes=self._list_markers("spikes"),
                incomplete=self._list_markers("incomplete"),
            )
            revisions = {parse_step(n): parse_revision(n) for n in reversed(trusted)}  # The highest of each step.
            retained = {
                n for n in trusted if parse_step(n) not in expired and parse_revision(n) == revisions[parse_step(n)]
            }
            manifests = [f"{self._directory}/{name}/{MANIFEST}" for name in retained]
            for name, files in self._store.list_contents(self._directory).items():
                if parse_step(name) is None or name in retained:
                    continue
                if ABANDONED_MANIFEST in files:
                    manifests.append(f"{self._directory}/{name}/{ABANDONED_MANIFEST}")
                else:
                    self._check_claim()
                    with self._record_retention_problem():
                        self._store.remove(f"{self._directory}/{name}", first=MANIFEST)
            self._release_objects(manifests, latest)

    @contextmanager
    def _record_retention_problem(self) -> Iterator[None]:
        try:
            yield
        except (StoreError, RejectedError) as error:
            self.retention_problem = f"older copies could not be deleted: {error}"

    def _release_objects(self, manifests: Collection[str], latest: int) -> None:
        """Delete the holds that none of these manifests needs. Raises RejectedError if that is not known."""
        own = self._fence.holder
        directory = self._name_holder(own, latest).rsplit("/", 2)[0]
        unused = {}
        for key, hold in objects.list_holds(self._root).items():
            match = re.fullmatch(rf"{re.escape(directory)}/([^/]+)/(\d+)-(\d+)", hold.holder)
            # The pods may be uploading their files of a later checkpoint, which has no manifest yet.
            if match and (match[1] != own.job_uid or (int(match[2]), int(match[3])) < (own.incarnation, latest)):
                unused[key] = (hold.holder, hold.sha256)
        used = set()
        if unused:
            for path in manifests:
                manifest, _ = decode(self._store.get(path, MAX_BYTES) or b"")
                used |= {(self._name_holder(manifest, manifest.step), entry.sha256) for entry in manifest.files}
        objects.delete_files(self._root, (key for key in unused if unused[key] not in used), self._check_claim)

    def _list_complete(self) -> tuple[str, ...]:
        contents = self._store.list_contents(self._directory)
        return tuple(name for name, files in contents.items() if parse_step(name) is not None and MANIFEST in files)

    def _is_uploaded(self, name: str, manifest: bytes) -> bool:
        """Return whether a directory has this manifest and files of the right sizes, verified when uploaded."""
        path = f"{self._directory}/{name}"
        if self._store.get(f"{path}/{MANIFEST}", MAX_BYTES) != manifest:
            return False
        decoded = decode(manifest)[0]
        held = self._find_held(decoded)
        return all(
            store.size(key) == entry.bytes and (not is_shared_file(entry.name) or self._is_verified(key, entry))
            for entry in decoded.files
            for store, key in [self._locate(name, entry, held)]
        )

    def _read_claim(self) -> Claim | None:
        data = self._store.get(FENCE, MAX_CLAIM_BYTES)
        return decode_claim(data) if data is not None else None

    def _check_claim(self) -> None:
        current = self._read_claim()
        if current is None or current.claimant != self._fence.claimant:
            raise self._make_fenced_error(current)

    def _make_fenced_error(self, current: Claim | None) -> FencedError:
        owner = f"start {current.holder.incarnation}" if current else "nobody (fence.json is missing)"
        incarnation = self._fence.holder.incarnation
        return FencedError(f"the remote copies now belong to {owner}, so start {incarnation} stopped uploading")


def _send_and_verify(store: Store, key: str, source: BinaryIO, entry: FileEntry) -> None:
    objects.send_file(store, key, source, entry)
    if not _is_intact(store, key, entry):
        raise RejectedError(f"{entry.name} differs after the upload")


def _is_intact(store: Store, key: str, entry: FileEntry) -> bool:
    digest = hashlib.sha256()
    for chunk in store.read(key):
        digest.update(chunk)
    return digest.hexdigest() == entry.sha256


def _read_bounded(store: Store, path: str, entry: FileEntry) -> Iterator[bytes]:
    """Stream a file, but no more bytes than the manifest lists, so that a faulty store cannot fill the volume."""
    seen = 0
    for chunk in store.read(path):
        seen += len(chunk)
        if seen > entry.bytes:
            raise RejectedError(f"{entry.name} has more than {entry.bytes} bytes")
        yield chunk
