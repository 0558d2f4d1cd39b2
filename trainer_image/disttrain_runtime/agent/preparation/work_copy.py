"""Makes a fetched source the job's writable copy, and applies `spec.checkpoint.resume` to an earlier job's files.

The run record protects the checkpoints that the runtime writes. A plain script loads whatever it finds, so a run with
other code, arguments or packages must not find the files of an unfinished run unless the user has asked for that. The
record here lists the files that came from the source, and every other file counts as saved by the program.

The record gets the job's UID last. After a crash, the next agent repeats all steps.
"""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, islice
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.env import ResumePolicy
from disttrain_runtime.agent.preparation.errors import SourceChangedError, SourceError
from disttrain_runtime.agent.preparation.fetch import FetchedSource
from disttrain_runtime.agent.preparation.files import Listing, has_content, list_files
from disttrain_runtime.agent.preparation.records import read_record, write_record
from disttrain_runtime.checkpoint.job_success import has_succeeded
from disttrain_runtime.run_record import RunRecord, decode_record, describe_differences, encode_record, resolve_policy
from disttrain_runtime.system.durable import replace_file, sync_directory

logger = logging.getLogger(__name__)

_BEING_REPLACED = ""
"""The fingerprint of a source file that may have its old content, its new content or none."""
RUNTIME_ENTRIES = frozenset({
    paths.FENCE, paths.LOGS, paths.PACKAGES, paths.PREVIOUS_RUNS, paths.PRIVACY, paths.RUN_RECORD, paths.SOURCES,
    paths.TENSORBOARD, paths.WORK, "best-models", "stages",
})  # fmt: skip
"""The entries of a job's directory that the runtime manages, besides hidden files and locks."""
_NAMED_FILES = 3
_MAX_DIFFERENCE_CHARS = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceRecord:
    """The origin of the writable copy."""

    job_uid: str = ""
    """The job for which the copy is complete, or empty while it is being changed for another job."""
    digest: str = ""
    commit: str = ""
    run: str = ""
    """The other fields that identify the run, as an encoded `RunRecord`."""
    files: Listing = field(default_factory=dict)
    unrelated: Sequence[str] = ()
    """The entries that the job's directory had before it first got a source, such as data, and those that an init
    container has added since. They are never moved.

    It also has "PATH/" for each folder of an entry without files, such as an output folder that an init container has
    created. What a program puts there counts as saved. Earlier releases would refuse a record with another field.
    """


@dataclass(frozen=True, slots=True)
class _UploadRecord:
    """A file in `paths.UPLOADS`."""

    files: Listing


class WorkCopy:
    """The writable copy in a job's directory. The caller holds the preparation lock. Methods raise OSError."""

    def __init__(self, job_dir: Path, job_uid: str) -> None:
        self._job_dir = job_dir
        self._job_uid = job_uid
        self._root = job_dir / paths.WORK
        self._record_path = job_dir / paths.PREPARATION / "source.json"

    def find_record(self) -> SourceRecord | None:
        """Return the record if the copy is complete for this job. Raises `SourceError` if the copy was deleted."""
        record = read_record(self._record_path, SourceRecord)
        if record is None or record.job_uid != self._job_uid:
            return None
        if not self._root.is_dir():
            raise SourceError(f"the job's copy of spec.source in {self._root} was deleted. Submit the job again")
        return record

    def record_init_entries(self) -> None:
        """Count the entries that new init containers have created as unrelated, and not as an earlier job's saves."""
        for listing in sorted(self._job_dir.glob(f"{paths.BEFORE_INIT}*")):
            data = listing.read_bytes()
            old = read_record(self._record_path, SourceRecord)
            is_complete = data.endswith(b"\0.\0")  # Otherwise it has been read, or its writer was killed.
            if old is not None and is_complete:
                added = self._list_unrelated_entries(ignored=set(map(os.fsdecode, data.split(b"\0"))))
                write_record(self._record_path, replace(old, unrelated=sorted({*old.unrelated, *added})))
            if not listing.name.startswith(paths.BEFORE_INIT + self._job_uid):
                listing.unlink()
            elif data:  # It stays, because a later pod would list the entries again while the program runs.
                replace_file(listing, b"")

    def install(self, source: FetchedSource, run: RunRecord, policy: str, advice: str) -> SourceRecord:
        """Make `source` the writable copy. Discarded files are left next to `source.root`.

        Args:
            source: The new source, on the same volume.
            run: The command, image, variables and packages of the job.
            policy: The `ResumePolicy`.
            advice: The ways forward, for the error.

        Raises:
            SourceChangedError: The policy forbids using the saved files. Nothing was changed.
        """
        old = read_record(self._record_path, SourceRecord) or SourceRecord(unrelated=self._list_unrelated_entries())
        saved = [str(path) for path in islice(self._list_saved_files(old, source.files), _NAMED_FILES + 1)]
        if saved and self._must_be_unchanged(old, policy) and (change := _describe_change(old, source, run)):
            names = ", ".join(name[-100:] for name in saved[:_NAMED_FILES])
            raise SourceChangedError(
                f"the files in {self._job_dir} ({names}{' and more' if len(saved) > _NAMED_FILES else ''}) are from a "
                f"different run: {change}. Nothing was trained. {advice}"
            )
        if saved and policy == ResumePolicy.NEVER:
            for entry in (*self._list_saved_entries(old), self._root):
                self._set_aside(entry)
        if saved and policy != ResumePolicy.NEVER and self._root.is_dir():
            self._update(old, source)
        else:
            self._replace(old, source)
        record = replace(old, job_uid=self._job_uid, digest=source.digest, commit=source.commit, files=source.files)
        record = replace(record, run=encode_record(run).decode())
        write_record(self._record_path, record)
        return record

    def update(self, old: SourceRecord, source: FetchedSource, run: RunRecord) -> SourceRecord:
        """Apply a later revision of this job's source. The directories stay, because the agents are inside them."""
        self._update(old, source)
        record = replace(old, digest=source.digest, commit=source.commit, files=source.files)
        record = replace(record, run=encode_record(run).decode())
        write_record(self._record_path, record)
        return record

    def _must_be_unchanged(self, old: SourceRecord, policy: str) -> bool:
        recorded = decode_record(old.run.encode())
        resolved = resolve_policy(policy, recorded.job_uid if recorded else "", partial(has_succeeded, self._job_dir))
        return resolved == ResumePolicy.IF_UNCHANGED

    # Saved files

    def _list_unrelated_entries(self, ignored: Collection[str] = ()) -> list[str]:
        found = {entry.name for entry in self._job_dir.iterdir()} - {paths.CHECKPOINTS, *ignored}
        names = sorted(name for name in found if not name.startswith("."))
        candidates = [self._job_dir / name for name in names if name not in RUNTIME_ENTRIES]
        folders = (folder for entry in candidates for folder in _list_folders_without_files(entry))
        return [*names, *(f"{folder.relative_to(self._job_dir)}/" for folder in folders)]

    def _list_saved_entries(self, old: SourceRecord) -> Iterator[Path]:
        """Yield the files that a program has put into $DISTTRAIN_JOB_DIR, outside the writable copy."""
        ignored = {*RUNTIME_ENTRIES, *old.unrelated}
        if (self._job_dir / paths.RUN_RECORD).exists():  # Otherwise a script has chosen this name for its own files.
            ignored.add(paths.CHECKPOINTS)
        records = (read_record(path, _UploadRecord) for path in (self._job_dir / paths.UPLOADS).glob("*.json"))
        uploads = {file for record in records if record is not None for file in record.files.items()}
        for entry in sorted(self._job_dir.iterdir()):
            is_candidate = entry.name not in ignored and not entry.name.startswith(".") and entry.suffix != ".lock"
            if is_candidate and not self._has_only_uploads(entry, uploads):
                yield entry
        # The folders themselves stay, because the program expects the init container to have created them.
        folders = {self._job_dir / name for name in old.unrelated if name.endswith("/")}
        for folder in sorted(folders):
            if folder.is_dir() and folder.resolve() == self._job_dir.resolve() / folder.relative_to(self._job_dir):
                entries = sorted(set(folder.iterdir()) - folders)
                yield from (entry for entry in entries if not self._has_only_uploads(entry, uploads))

    def _has_only_uploads(self, entry: Path, uploads: set[tuple[str, str]]) -> bool:
        """Return whether the user has copied all files of an entry to the volume, and no program has changed them."""
        has_files = False
        for path in list_files(entry):
            status = path.lstat()
            if (str(path.relative_to(self._job_dir)), f"{status.st_size}-{status.st_mtime_ns}") not in uploads:
                return False
            has_files = True
        return has_files

    def _list_saved_files(self, old: SourceRecord, new: Listing) -> Iterator[Path]:
        """Yield the files that a program has created or changed, relative to the job's directory."""
        for path in list_files(self._root):
            name = str(path.relative_to(self._root))
            known = [files[name] for files in (old.files, new) if name in files]
            if path.parent.name != "__pycache__" and _BEING_REPLACED not in known and not has_content(path, *known):
                yield path.relative_to(self._job_dir)
        for entry in self._list_saved_entries(old):
            yield from (path.relative_to(self._job_dir) for path in list_files(entry))

    def _set_aside(self, path: Path) -> None:
        set_aside(self._job_dir, self._job_uid, path)

    # Changing the copy

    def _begin_change(self, old: SourceRecord, names: set[str]) -> None:
        files = old.files | dict.fromkeys(names, _BEING_REPLACED)
        # After a crash in an update, the next agent must not take the job's own files for those of an earlier job.
        job_uid = old.job_uid if old.job_uid == self._job_uid else ""
        write_record(self._record_path, replace(old, job_uid=job_uid, files=files))

    def _replace(self, old: SourceRecord, source: FetchedSource) -> None:
        """Replace a copy that has no saved files."""
        self._begin_change(old, {*old.files, *source.files})
        if os.path.lexists(self._root):
            self._root.rename(Path(tempfile.mkdtemp(dir=source.root.parent), paths.WORK))
        source.root.rename(self._root)
        sync_directory(self._job_dir)

    def _update(self, old: SourceRecord, source: FetchedSource) -> None:
        """Apply the difference between two sources, and keep the saved files. A file in the way is set aside."""
        new = source.files
        changed = {name for name in (*old.files, *new) if old.files.get(name) != new.get(name)}
        existing = [name for name in sorted(changed) if self._has_entry(name)]
        for name in existing:
            path = self._root / name
            known = [files[name] for files in (old.files, new) if name in files]
            is_directory = path.is_dir() and not path.is_symlink()
            if not is_directory and _BEING_REPLACED not in known and not has_content(path, *known):
                self._set_aside(path)
        self._begin_change(old, changed)
        for path in (self._root / name for name in existing):
            if path.is_symlink() or path.is_file():
                path.unlink()
        for directory, _, _ in os.walk(source.root):  # Parents come first, so no link is followed.
            path = self._root / Path(directory).relative_to(source.root)
            if path.is_symlink() or not path.is_dir():
                self._set_aside(path)
                path.mkdir()
        missing = [name for name in new if name in changed or not os.path.lexists(self._root / name)]
        for name in missing:
            self._set_aside(self._root / name)
            (source.root / name).rename(self._root / name)
        for parent in {(self._root / name).parent for name in (*existing, *missing)}:
            if parent.is_dir():
                sync_directory(parent)

    def _has_entry(self, name: str) -> bool:
        """Return whether the copy has this entry, without following a link that the program has created."""
        parents = (self._root / parent for parent in Path(name).parents)
        return os.path.lexists(self._root / name) and not any(parent.is_symlink() for parent in parents)


def _list_folders_without_files(entry: Path) -> list[Path]:
    """Return an entry and the folders below it, or nothing if it has a file, a link or another volume."""
    folders = []
    for directory, children, files in os.walk(entry):
        folder = Path(directory)
        has_link = folder.is_symlink() or any((folder / name).is_symlink() for name in children)
        if files or has_link or os.path.ismount(folder):
            return []
        folders.append(folder)
    return folders


def set_aside(job_dir: Path, job_uid: str, path: Path) -> None:
    """Move an earlier job's file or directory below `previous`, if it exists. Raises OSError."""
    if not os.path.lexists(path):
        return
    first = job_dir / paths.PREVIOUS_RUNS / f"files-before-{job_uid}" / path.relative_to(job_dir)
    names = (first if n == 1 else first.with_name(f"{first.name}.{n}") for n in count(1))
    target = next(name for name in names if not os.path.lexists(name))
    target.parent.mkdir(parents=True, exist_ok=True)
    path.rename(target)
    sync_directory(target.parent)
    logger.info("moved %s of the earlier job to %s", path.relative_to(job_dir), target)


def _describe_change(old: SourceRecord, source: FetchedSource, run: RunRecord) -> str:
    """Return how the run differs from the recorded one, or an empty string if it is the same."""
    if old.digest != source.digest:
        before, after = (version.commit[:12] or version.digest[:19] or "none" for version in (old, source))
        return f"the source was {before} and is now {after}"
    recorded = decode_record(old.run.encode())
    return describe_differences(recorded, run, _MAX_DIFFERENCE_CHARS) if recorded else "its record is damaged"
