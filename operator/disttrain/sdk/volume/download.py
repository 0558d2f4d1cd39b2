"""Copies a file or directory from a volume, and verifies it.

The pod first opens all files, so that a checkpoint stays readable when the job deletes it. Each file is hashed on both
sides, and compared with its checkpoint's manifest if there is one. A file that is already on the local disk is not sent
again if the pod finds the same digest for it. The same rule continues a partial file.
"""

from __future__ import annotations

import errno
import hashlib
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from disttrain.sdk import errors
from disttrain.sdk.volume.access import Progress, make_keep_alive, read_file
from disttrain.sdk.volume.checkpoints import (
    MAX_MANIFEST_BYTES,
    STEP_DIRECTORY,
    find_size_problem,
)
from disttrain.sdk.volume.destination import Destination
from disttrain.sdk.volume.protocol import Entry, Session
from disttrain_contract import paths
from disttrain_contract.checkpoint_files import ManifestFile, list_manifest_files, parse_manifest

BATCH_FILES = 2048
"""The number of files per request, so that small files do not cost a round trip each."""
SETTLE_SECONDS = 2.0
"""A file that has changed this recently may be half written, so it is watched for this long first."""
TEMPORARY = (
    r"(^|/)(\.(writing|removing|replacing)-[^/]*|\.disttrain-[^/]*|\.[^/]*\.(tmp|partial)|\.nfs[0-9a-f]+|"
    rf"{re.escape(paths.PREPARATION)})$"
)
"""The drafts and temporary files of the runtime and of NFS, which are neither listed nor copied."""
_APPEND_ONLY = re.compile(r"\.(log|jsonl|csv|tsv|txt|out|wandb)$|tfevents[^/]*$")
"""Any beginning of such a file is useful, so it may grow during the copy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Downloaded:
    """The result of a download.

    Attributes:
        source: The file or folder that was copied, as a path on its claim.
        path: The local file or directory.
        files: The number of files. Each has the same SHA-256 digest as on the volume.
        size: Their total size in bytes.
        transferred: The bytes that were not already on the local disk.
        in_manifest: The number of files that also match the manifest of their checkpoint.
        warnings: Messages about files that were left out, or that the job changed in the meantime.
    """

    source: str
    path: Path
    files: int
    size: int
    transferred: int
    in_manifest: int
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _LocalPrefix:
    """The bytes of a file that are already on the local disk."""

    size: int
    digest: Any
    is_final: bool = False


class Download:
    """One download. `run` may be called again with a new session, and then continues.

    Args:
        source: The path on the volume, without links.
        folder: The job's folder, in which the committed checkpoints are.
        destination: The locked destination.
        is_live: Whether the job may be writing files.
        select: Whether to copy a file, given its path below the source.
        on_progress: Called as data arrives.
    """

    def __init__(
        self,
        source: str,
        folder: str,
        destination: Destination,
        *,
        is_live: bool,
        select: Callable[[str], bool],
        on_progress: Progress,
    ) -> None:
        self._source = source or "."
        self._destination = destination
        archive = rf"(?:{paths.PREVIOUS_RUNS}/[^/]+/)?"
        self._checkpoint = re.compile(rf"{re.escape(folder)}/{archive}{STEP_DIRECTORY}(?=/|$)")
        self._is_live = is_live
        self._select = select
        self._on_progress = on_progress
        self._complete: dict[Entry, bool] = {}
        """The verified files, and whether each is a partial file that must still be moved into place."""
        self._done = self._total = self._transferred = 0

    def run(self, session: Session) -> Downloaded:
        """Copy the files and move them into place.

        Raises:
            DigestMismatch: A checkpoint is damaged, or the data was changed on its way.
            VolumeError: A file cannot be read. With `is_gone`, the job has deleted or changed it.
            OSError: The local disk has failed.
        """
        entries = self._hold(session)
        wanted = [entry for entry in entries if entry.kind != "other" and self._select(entry.name)]
        files = [entry for entry in wanted if entry.kind == "file"]
        self._destination.check(wanted)
        expected = self._read_manifests(session, entries)
        self._complete = {file: self._complete[file] for file in files if file in self._complete}
        self._total = sum(file.size for file in files)
        self._done = sum(file.size for file in files if file in self._complete)
        # On NFS, an open file does not survive its deletion by another node. Checkpoints go first for that reason.
        missing = sorted((f for f in files if f not in self._complete), key=lambda file: file.name not in expected)
        for start in range(0, len(missing), BATCH_FILES):
            self._receive_batch(session, missing[start : start + BATCH_FILES], expected)
        warnings = [
            f"{entry.name} was left out: it is a special file, or a link that is broken or leaves the volume"
            for entry in entries
            if entry.kind == "other"
        ]
        warnings += self._describe_changes(session, files)
        session.call("release")
        self._destination.commit(wanted, [file.name for file in files if self._complete[file]])
        return Downloaded(
            source=self._source, path=self._destination.target, files=len(files),
            size=self._total, transferred=self._transferred, in_manifest=sum(f.name in expected for f in files),
            warnings=tuple(warnings),
        )  # fmt: skip

    def _hold(self, session: Session) -> list[Entry]:
        entries = [Entry(**entry) for entry in session.call("hold", path=self._source, skip=TEMPORARY)]
        recent = time.time_ns() - int(SETTLE_SECONDS * 1e9)
        plain = [e for e in entries if e.kind == "file" and not self._may_grow(e) and not self._find_checkpoint(e)]
        if self._is_live and any(entry.mtime_ns > recent for entry in plain):
            time.sleep(SETTLE_SECONDS)
        return entries

    def _read_manifests(self, session: Session, entries: Sequence[Entry]) -> dict[str, ManifestFile]:
        """Return the manifests' entries for the files, by name, after checking that none is missing."""
        sizes = {self._get_path(entry): entry.size for entry in entries if entry.kind == "file"}
        checkpoints = {self._find_checkpoint(entry) for entry in entries} | {self._find_checkpoint()}
        expected: dict[str, ManifestFile] = {}
        for directory in sorted(filter(None, checkpoints)):
            try:
                manifest, _ = parse_manifest(read_file(session, f"{directory}/{paths.MANIFEST}", 0, MAX_MANIFEST_BYTES))
                listed = list_manifest_files(manifest)
            except (errors.NoSuchFile, ValueError) as error:
                problem = str(error) if isinstance(error, ValueError) else "its manifest is missing"
                raise _explain_damage(session, directory, problem) from error
            files = {f"{directory}/{name}": file for name, file in listed.items()}
            files = {path: file for path, file in files.items() if f"{path}/".startswith(f"{self._source}/")}
            if mismatch := find_size_problem(files, sizes):
                raise _explain_damage(session, directory, mismatch.removeprefix(f"{directory}/"))
            expected |= {path[len(self._source) + 1 :]: file for path, file in files.items()}
        return expected

    def _receive_batch(self, session: Session, files: Sequence[Entry], expected: Mapping[str, ManifestFile]) -> None:
        keep_alive = make_keep_alive(session)
        prefixes = [self._hash_local_prefix(file, keep_alive) for file in files]
        requests = [
            {
                "path": self._get_path(file), "size": file.size, "mtime_ns": file.mtime_ns,
                "may_grow": self._may_grow(file), "offset": prefix.size, "prefix": prefix.digest.hexdigest(),
            }
            for file, prefix in zip(files, prefixes, strict=True)
        ]  # fmt: skip
        session.request("send", files=requests)
        for file, prefix in zip(files, prefixes, strict=True):
            self._receive_file(session, file, prefix, expected.get(file.name))
        session.receive()

    def _receive_file(self, session: Session, file: Entry, prefix: _LocalPrefix, listed: ManifestFile | None) -> None:
        offset = session.receive()["offset"]
        digest = prefix.digest if offset == prefix.size else hashlib.sha256()
        is_in_place = prefix.is_final and offset == prefix.size
        self._advance(offset)
        if is_in_place:
            reply = session.receive()
        else:
            with self._destination.open_partial(file, offset) as partial:
                while "data" in (reply := session.receive()):
                    partial.write(reply["data"])
                    digest.update(reply["data"])
                    self._transferred += len(reply["data"])
                    self._advance(len(reply["data"]))
        path = self._get_path(file)
        if digest.hexdigest() != reply["sha256"]:
            error = errors.DigestMismatch(f"{path} was changed on its way from the volume", hint="repeat the command")
        elif listed is not None and digest.hexdigest() != listed.sha256:
            directory = self._find_checkpoint(file)
            error = _make_damage_error(directory, f"{path.removeprefix(f'{directory}/')} does not match its digest")
        else:
            self._complete[file] = not is_in_place
            return
        self._destination.get_partial_path(file.name).unlink(missing_ok=True)
        raise error

    def _hash_local_prefix(self, file: Entry, keep_alive: Callable[[], None]) -> _LocalPrefix:
        """Hash the partial file of an earlier attempt, or else a file of the right size that is already in place."""
        if self._destination.is_empty:
            return _LocalPrefix(0, hashlib.sha256())
        partial = self._destination.get_partial_path(file.name)
        final = self._destination.get_final_path(file.name)
        is_final = not partial.is_file() and final.is_file() and final.stat().st_size == file.size
        digest = hashlib.sha256()
        size = 0
        if is_final or partial.is_file():
            with (final if is_final else partial).open("rb") as local:
                while chunk := local.read(min(4 * 1024 * 1024, file.size - size)):
                    digest.update(chunk)
                    size += len(chunk)
                    keep_alive()
        return _LocalPrefix(size, digest, is_final and size == file.size)

    def _describe_changes(self, session: Session, files: Sequence[Entry]) -> list[str]:
        """Return a warning if the job has changed the directory, whose copy may then lack a part of a save."""
        if not self._is_live or [file.name for file in files] == [""] or self._find_checkpoint():
            return []
        try:
            now = [Entry(**e) for e in session.call("scan", path=self._source, recursive=True, skip=TEMPORARY)]
        except errors.NoSuchFile:
            now = []
        changed = {entry for entry in now if entry.kind == "file"}.symmetric_difference(files)
        names = sorted({e.name for e in changed if not self._may_grow(e) and not self._find_checkpoint(e)})
        if not names:
            return []
        more = f" and {len(names) - 1} more files" if len(names) > 1 else ""
        return [f"the job saved or deleted {names[0]}{more} meanwhile, so the copy may hold only a part of a save"]

    def _advance(self, count: int) -> None:
        self._done += count
        self._on_progress(self._done, self._total)

    def _get_path(self, entry: Entry) -> str:
        return f"{self._source}/{entry.name}" if entry.name else self._source

    def _may_grow(self, entry: Entry) -> bool:
        return _APPEND_ONLY.search(self._get_path(entry)) is not None

    def _find_checkpoint(self, entry: Entry | None = None) -> str:
        """Return the directory of the committed checkpoint that contains an entry or the source, if there is one."""
        match = self._checkpoint.match(self._get_path(entry) if entry is not None else self._source)
        return match[0] if match else ""


def _explain_damage(session: Session, directory: str, problem: str) -> errors.VolumeError:
    """Return the error for an incomplete checkpoint, which the job may simply have deleted a moment ago."""
    try:
        session.call("describe", path=directory)
    except errors.NoSuchFile:
        return errors.NoSuchFile(f"{directory}: it was deleted", code=errno.ENOENT, path=directory)
    return _make_damage_error(directory, problem)


def _make_damage_error(directory: str, problem: str) -> errors.DigestMismatch:
    job = directory.partition("/")[0]
    return errors.DigestMismatch(
        f"checkpoint {directory} is damaged on the volume: {problem}",
        hint=f"copy another one; disttrain checkpoints {job} --verify shows which are intact",
    )
