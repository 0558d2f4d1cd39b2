"""Records the folder that a rank is saving, and moves it in the next incarnation if the save was interrupted."""

from __future__ import annotations

import json
import os
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from disttrain_contract import env
from disttrain_runtime.instrumentation import records
from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.rank.features import guarded

FEATURE = "protection of checkpoint folders"
_is_saving = ContextVar("is_saving", default=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class SaveRecord:
    """A rank's latest save of a folder."""

    folder: str
    overwrites: bool
    """Whether the folder already had files, such as an older checkpoint."""
    job_uid: str = field(default_factory=records.get_job_uid)
    incarnation: int = field(default_factory=records.get_incarnation)
    is_finished: bool = False
    last_file: str = ""
    """The name of the file that completes the folder, if the format has one."""
    side_prefix: str = ""
    """Set by a rank that does not wait for the main process, and only adds files whose names start with this."""
    versions: dict[str, str] = field(default_factory=dict)
    """The versions of `last_file` and of this rank's files before the save, by name."""
    pointer: str = ""
    """The path of a file into which the save writes the folder's name."""
    previous_pointer: tuple[str, int] | None = None
    """The text and the modification time, in nanoseconds, that this file had."""


def install() -> None:
    """Move each folder that an earlier incarnation began and did not finish. All ranks may do this at the same time."""
    for path, record in _read_earlier_records().items():
        folder = Path(record.folder)
        with suppress(FileNotFoundError):  # Another rank was faster.
            if record.overwrites or not is_incomplete(record, list_names(folder)):
                continue
            _restore_pointer(record)
            destination = _move_folder(folder, f"{folder.name}.incomplete-{record.job_uid[:8]}-{record.incarnation}")
            message = f"{folder} is incomplete, because its save was interrupted; it was moved to {destination}"
            print(f"disttrain: {message}", file=sys.stderr, flush=True)
            _get_message_path().write_text(message)
        path.unlink(missing_ok=True)


def describe_moved_folders() -> tuple[str, ...]:
    """Return a message for the folder that any rank has moved at the start of this incarnation."""
    try:
        return (_get_message_path().read_text(),)
    except OSError:
        return ()


def is_incomplete(record: SaveRecord, names: list[str]) -> bool:
    """Return whether a new folder with these files lacks a part of the save."""
    if record.side_prefix:
        return all(name.startswith(record.side_prefix) for name in names)  # The main process died before it began.
    return not record.is_finished and not Path(record.folder, record.last_file).is_file()


def list_names(folder: Path) -> list[str]:
    """Return the names in a folder, if it exists. Empty directories do not count, as faster ranks create them."""

    def is_empty_directory(entry: Path) -> bool:
        with suppress(OSError):
            return not any(entry.iterdir())
        return False

    return [entry.name for entry in folder.iterdir() if not is_empty_directory(entry)] if folder.is_dir() else []


def can_protect(folder: Path) -> bool:
    """Return whether to record a collective save.

    It must not be part of a larger save or belong to an integration. All pods must also find the same records and the
    same folder when they restart, because they would otherwise resume from different steps.
    """
    connection = get_connection()
    if _is_saving.get() or (connection is not None and connection.is_taken_over):
        return False
    if env.has_private_job_dir(os.environ):
        return folder.is_relative_to(Path(os.environ[env.JOB_DIR]).resolve())
    return env.JOB_DIR in os.environ or os.environ.get("GROUP_WORLD_SIZE", "1") == "1"


@contextmanager
def track_save(record: SaveRecord | None) -> Iterator[None]:
    """Record the save in the block, which is finished unless it raises. None records nothing."""
    if record is None:
        yield
        return
    _write_record(record)
    token = _is_saving.set(True)
    try:
        yield
    finally:
        _is_saving.reset(token)
    _write_record(replace(record, is_finished=True))


def find_unfinished_overwrites(folder: str | os.PathLike[str]) -> list[SaveRecord]:
    """Return the records of earlier incarnations that began to overwrite a folder and did not finish."""
    path = str(Path(folder).expanduser().resolve())
    return [r for r in _read_earlier_records().values() if r.folder == path and r.overwrites and not r.is_finished]


def describe_mixed_folder(folder: str | os.PathLike[str]) -> str:
    """Return the message with which the load of a partly overwritten folder fails."""
    return (
        f"{os.fspath(folder)} is incomplete: a save into it was interrupted, so it may have files of two steps. Remove "
        "it, and save each checkpoint into a new folder"
    )


def _restore_pointer(record: SaveRecord) -> None:
    """Undo the save's write to the pointer, including its time, so that `file_sets` finds it unchanged."""
    pointer = Path(record.pointer)
    if not pointer.is_file() or pointer.read_text() not in ("", os.path.relpath(record.folder, pointer.parent)):
        return
    if record.previous_pointer is None:
        pointer.unlink(missing_ok=True)
        return
    text, modified = record.previous_pointer
    temporary = pointer.with_name(f".{uuid.uuid4().hex}.tmp")
    temporary.write_text(text)
    os.utime(temporary, ns=(modified, modified))
    temporary.replace(pointer)


def _get_message_path() -> Path:
    return records.get_records_directory() / f"skipped-{records.get_job_uid()}-{records.get_incarnation()}.txt"


def _move_folder(folder: Path, name: str) -> Path:
    """Move a folder to where a script that lists its checkpoints does not find it, or else hide it."""
    try:
        return folder.rename(records.get_records_directory() / name)
    except FileNotFoundError:
        raise
    except OSError:  # The folder is on another file system.
        return folder.rename(folder.with_name(f".{name}"))


def _read_earlier_records() -> dict[Path, SaveRecord]:
    found = {}
    for path in records.get_records_directory().glob("folder-*.json"):
        with suppress(OSError, ValueError, TypeError):
            record = SaveRecord(**json.loads(path.read_text()))
            if record.job_uid != records.get_job_uid() or record.incarnation < records.get_incarnation():
                found[path] = record
    return found


@guarded(FEATURE)
def _write_record(record: SaveRecord) -> None:
    path = records.get_records_directory() / f"folder-{records.get_rank()}.json"
    temporary = path.with_name(f"{uuid.uuid4().hex}.tmp")  # Background saves may overlap.
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        temporary.write_text(json.dumps(asdict(record)))
        temporary.replace(path)
    except OSError:
        path.unlink(missing_ok=True)  # The previous record would call a complete folder unfinished.
        raise
