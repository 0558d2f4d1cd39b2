"""Uploads and downloads checkpoints in remote storage (s3, gs, az, abfs or file URLs). Runs in the mirror process.

    <url>/fence.json                            the current claim (see `claim`)
    <url>/checkpoints/step-00000040-1f2e3d4c/   one checkpoint, committed by writing its manifest last
    <url>/checkpoints/step-00000040-1f2e3d4c-1/ a revision, which replaces that step once it is committed
    <url>/checkpoints/shared/<SHA-256>/         a `frozen-` or `static-` file, stored once for all checkpoints
    <url>/checkpoints/run.json                  the run that the checkpoints belong to (see `run_record`)

Object stores cannot rename directories. A job that must not resume from existing checkpoints therefore leaves them in
place and writes its run record to `checkpoints-2`, then `checkpoints-3`. The highest number is current.

Every uploaded file is read back and compared with its digest before the manifest is written. Only files that the
manifest lists are downloaded, and their names cannot point outside the directory.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from disttrain_contract.checkpoint_files import is_shared_file
from disttrain_contract.env import ResumePolicy
from disttrain_contract.paths import CHECKPOINTS, FENCE, MANIFEST, RUN_RECORD
from disttrain_runtime import run_record
from disttrain_runtime.checkpoint.fence import Fence, may_claim
from disttrain_runtime.checkpoint.manifest import (
    MAX_BYTES,
    ExpectedCheckpoint,
    FileEntry,
    ForeignError,
    RejectedError,
    check,
    decode,
)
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
from disttrain_runtime.checkpoint.retention import select_expired
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume
from disttrain_runtime.errors import FencedError
from disttrain_runtime.run_record import Action, RunRecord
from disttrain_runtime.system.durable import CHUNK, sync_directory, write_file

SHARED = "shared"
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


def locate_file(directory: str, name: str, entry: FileEntry) -> str:
    """Return the path of a file of the checkpoint `name`."""
    folder = f"{SHARED}/{entry.sha256}" if is_shared_file(entry.name) else name
    return f"{directory}/{folder}/{entry.name}"


class RemoteCheckpoints:
    """The remote checkpoints of one job, as seen by the holder of its fence. Methods may raise StoreError."""

    def __init__(
        self,
        store: Store,
        fence: Fence,
        run: RunRecord | None = None,
        resume: str = ResumePolicy.IF_UNCHANGED,
        verified: set[str] | None = None,
    ) -> None:
        """Without `run`, the current directory is used and its record is neither checked nor written.

        `verified` collects the shared files that were read back, which later uploads of this process need not repeat.
        """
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
        digest = self._copy_step(claim, volume, step)
        stored = set(map(parse_step, select_trusted(self._list_complete(), claim))) if best else set()
        best_step = next((s for s in best or () if s in stored or volume.path(s).exists()), None)
        if best_step is not None and best_step not in stored:
            self._copy_step(claim, volume, best_step)
        if best is not None:
            self._apply_retention(claim, step, keep, best)
        return digest

    def copy_as_survivor(self, volume: Volume, step: int) -> str:
        """Upload under the existing claim and delete nothing, since other pods may be doing the same. See `copy`."""
        self._select_directory(restoring=False)
        claim = self._read_claim()
        holder = self._fence.holder
        if claim is None or claim.holder.job_uid != holder.job_uid or not may_claim(claim.holder, holder):
            raise self._make_fenced_error(claim)
        self._fence = Fence(volume.job_dir, holder, claim.claimant)
        return self._copy_step(claim, volume, step, revision_offset=1 + secrets.randbelow(10**6))

    def _copy_step(self, claim: Claim, volume: Volume, step: int, revision_offset: int = 0) -> str:
        with CheckpointReader(volume.path(step)) as reader:
            manifest_bytes = reader.read(MANIFEST, at_most=MAX_BYTES)
            manifest, digest = decode(manifest_bytes)
            if manifest.step != step:
                raise RejectedError(f"its manifest is for step {manifest.step}")
            existing = [name for name in select_trusted(self._list_complete(), claim) if parse_step(name) == step]
            if not any(self._is_uploaded(name, manifest_bytes) for name in existing):
                revision = self._choose_revision(existing[0], manifest.files) if existing else 0
                name = make_directory_name(step, claim.claimant, revision + revision_offset)
                self._upload(reader, manifest.files, manifest_bytes, name)
        return digest

    def _choose_revision(self, existing: str, files: tuple[FileEntry, ...]) -> int:
        """Return a higher revision if `existing` has other files, so that it stays valid until the upload is done."""
        data = self._store.get(f"{self._directory}/{existing}/{MANIFEST}", MAX_BYTES)
        with suppress(RejectedError):
            if data is not None and decode(data)[0].files != files:
                return parse_revision(existing) + 1
        return parse_revision(existing)

    def fetch(
        self, volume: Volume, expected: ExpectedCheckpoint, avoid: Collection[str], after: int = -1
    ) -> FetchResult:
        """Download the newest valid checkpoint after step `after` that is not in `avoid`, and commit it.

        Raises:
            RunChangedError: The resume policy forbids using the checkpoints. The store is unchanged.
            FencedError: A newer incarnation has claimed the store or the volume.
            OSError: The volume cannot be written.
        """
        needs_record = self._select_directory(restoring=True)
        steps = {name: parse_step(name) or 0 for name in select_trusted(self._list_complete(), self.claim())}
        fetched = self._fetch_newest(volume, expected, [n for n in steps if n not in avoid and steps[n] > after])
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
        action = run_record.choose_action(self._resume, recorded, run, has_checkpoints=True)
        if action is Action.USE:
            return True
        if action is Action.REFUSE and restoring:
            raise run_record.build_refusal(f"{self._store.url}/{self._directory}", recorded, run)
        self._directory = f"{CHECKPOINTS}-{number + 1}"
        self._write_record()
        return False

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

    def _upload(self, reader: CheckpointReader, files: Iterable[FileEntry], manifest: bytes, name: str) -> None:
        """Upload and verify the files, then the manifest. All are opened first, since retention may delete them."""
        remote_dir = f"{self._directory}/{name}"
        with reader.open_files([entry.name for entry in files]) as sources:
            for entry, source in zip(files, sources, strict=True):
                path = self._locate(name, entry)
                if is_shared_file(entry.name) and self._has_shared_file(path, entry):
                    continue
                sent = _StreamDigest()
                self._store.write(path, sent.track(iter(partial(source.read, CHUNK), b"")), entry.bytes)
                if not sent.matches(entry):
                    raise RejectedError(f"{entry.name} on the volume does not match its digest")
                self._verify(path, entry)
        self._check_claim()
        self._store.put(f"{remote_dir}/{MANIFEST}", manifest)
        if self._store.get(f"{remote_dir}/{MANIFEST}", MAX_BYTES) != manifest:
            raise RejectedError("its manifest differs after the upload")
        self._check_claim()

    def _locate(self, name: str, entry: FileEntry) -> str:
        return locate_file(self._directory, name, entry)

    def _has_shared_file(self, path: str, entry: FileEntry) -> bool:
        """Return whether the store has an intact copy. Uploading a damaged one again repairs all its checkpoints."""
        if self._store.size(path) == entry.bytes and path not in self._verified:
            with suppress(RejectedError):
                self._verify(path, entry)
        return path in self._verified and self._store.size(path) == entry.bytes

    def _verify(self, path: str, entry: FileEntry) -> None:
        self._verified.discard(path)
        received = _StreamDigest()
        for _ in received.track(self._store.read(path)):
            pass
        if not received.matches(entry):
            raise RejectedError(f"{entry.name} differs after the upload")
        if is_shared_file(entry.name):
            self._verified.add(path)

    def _download(self, name: str, step: int, volume: Volume, expected: ExpectedCheckpoint) -> str:
        remote_dir = f"{self._directory}/{name}"
        data = self._store.get(f"{remote_dir}/{MANIFEST}", MAX_BYTES)
        if data is None:
            raise RejectedError(f"{MANIFEST} is missing")
        manifest, digest = decode(data)
        check(manifest, expected, step)
        draft = volume.create_draft(step)
        try:
            for entry in manifest.files:
                (draft / entry.name).parent.mkdir(parents=True, exist_ok=True)
                self._download_file(self._locate(name, entry), entry, draft / entry.name)
            write_file(draft / MANIFEST, [data])
            sync_directory(draft)
            with self._fence.locked():
                volume.commit(draft, step)
        except BaseException:
            volume.try_discard(draft)
            raise
        return digest

    def _download_file(self, path: str, entry: FileEntry, target: Path) -> None:
        try:
            if write_file(target, self._read_bounded(path, entry)) != (entry.bytes, entry.sha256):
                raise RejectedError(f"{entry.name} does not match its digest")
        except RejectedError:
            if not is_shared_file(entry.name):
                raise
            # Older checkpoints have the same damage. The restore decides whether the model can replace the file.
            self._verified.discard(path)
            target.unlink()

    def _read_bounded(self, path: str, entry: FileEntry) -> Iterator[bytes]:
        """Stream a file, but no more bytes than the manifest lists, so that a faulty store cannot fill the volume."""
        seen = 0
        for chunk in self._store.read(path):
            seen += len(chunk)
            if seen > entry.bytes:
                raise RejectedError(f"{entry.name} has more than {entry.bytes} bytes")
            yield chunk

    def _apply_retention(self, claim: Claim, latest: int, keep: int, best: Sequence[int]) -> None:
        """Delete expired, replaced, incomplete and untrusted directories. Errors do not fail the upload.

        The store has no lock, so the claim is checked after the listing and before each deletion. Whatever is deleted
        therefore existed before a newer holder could have written it.
        """
        with suppress(FencedError), self._record_retention_problem():
            trusted = select_trusted(self._list_complete(), claim)
            expired = select_expired({parse_step(n) or 0 for n in trusted}, latest, (), keep, best)
            revisions = {parse_step(n): parse_revision(n) for n in reversed(trusted)}  # The highest of each step.
            retained = {
                n for n in trusted if parse_step(n) not in expired and parse_revision(n) == revisions[parse_step(n)]
            }
            for name in self._store.list_directories(self._directory):
                if parse_step(name) is not None and name not in retained:
                    self._check_claim()
                    with self._record_retention_problem():
                        self._store.remove(f"{self._directory}/{name}", first=MANIFEST)
            self._delete_unused_shared_files(retained)

    @contextmanager
    def _record_retention_problem(self) -> Iterator[None]:
        try:
            yield
        except (StoreError, RejectedError) as error:
            self.retention_problem = f"older copies could not be deleted: {error}"

    def _delete_unused_shared_files(self, retained: Collection[str]) -> None:
        """Delete the shared files that no retained checkpoint lists. Raises RejectedError if that is not known."""
        unused = set(self._store.list_directories(f"{self._directory}/{SHARED}"))
        for name in retained if unused else ():
            manifest, _ = decode(self._store.get(f"{self._directory}/{name}/{MANIFEST}", MAX_BYTES) or b"")
            unused -= {entry.sha256 for entry in manifest.files}
        for digest in unused:
            self._check_claim()
            self._store.remove(f"{self._directory}/{SHARED}/{digest}", first=MANIFEST)

    def _list_complete(self) -> tuple[str, ...]:
        names = (n for n in self._store.list_directories(self._directory) if parse_step(n) is not None)
        return tuple(n for n in names if self._store.exists(f"{self._directory}/{n}/{MANIFEST}"))

    def _is_uploaded(self, name: str, manifest: bytes) -> bool:
        """Return whether a directory has this manifest and files of the right sizes, verified when uploaded."""
        path = f"{self._directory}/{name}"
        if self._store.get(f"{path}/{MANIFEST}", MAX_BYTES) != manifest:
            return False
        return all(
            self._has_shared_file(self._locate(name, e), e)
            if is_shared_file(e.name)
            else self._store.size(f"{path}/{e.name}") == e.bytes
            for e in decode(manifest)[0].files
        )

    def _read_claim(self) -> Claim | None:
        data = self._store.get(FENCE, MAX_CLAIM_BYTES)
        return decode_claim(data) if data is not None else None

    def _check_claim(self) -> None:
        current = self._read_claim()
        if current is None or current.claimant != self._fence.claimant:
            raise self._make_fenced_error(current)

    def _make_fenced_error(self, current: Claim | None) -> FencedError:
        owner = f"incarnation {current.holder.incarnation}" if current else "nobody (fence.json is missing)"
        incarnation = self._fence.holder.incarnation
        return FencedError(f"the remote copies now belong to {owner}, so incarnation {incarnation} stopped uploading")


class _StreamDigest:
    """Computes the size and SHA-256 digest of a stream as it passes through."""

    def __init__(self) -> None:
        self._digest = hashlib.sha256()
        self._size = 0

    def track(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            self._digest.update(chunk)
            self._size += len(chunk)
            yield chunk

    def matches(self, entry: FileEntry) -> bool:
        return (self._size, self._digest.hexdigest()) == (entry.bytes, entry.sha256)
