"""Keeps a script from resuming from a folder that `Accelerator.save_state` did not finish.

Such a folder has several files, so atomic files are not enough. Each rank records the folder that it is saving. When
the next incarnation imports Accelerate, and so before the script looks for its newest checkpoint, an incomplete folder
is moved out of the way. If the save was overwriting an older checkpoint, the folder has files of two steps and there is
nothing to fall back to. Loading it then fails the job.
"""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from disttrain_contract.exits import ExitCode
from disttrain_runtime.instrumentation import records
from disttrain_runtime.rank.features import guarded

FEATURE = "protection of Accelerate's checkpoints"
_RNG_PREFIX = "random_states_"
"""Each rank writes such a file. It is the only one that ranks other than the first write under DDP."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SaveRecord:
    """A rank's latest call of `save_state`."""

    folder: str
    job_uid: str
    incarnation: int
    is_main: bool
    overwrites: bool
    """Whether the folder already had files, such as an older checkpoint."""
    is_finished: bool = False


def install() -> None:
    """Move the incomplete folders of earlier incarnations, and wrap `save_state` and `load_state`."""
    accelerator = sys.modules["accelerate.accelerator"].Accelerator
    accelerator.save_state = _wrap_save_state(accelerator.save_state)
    accelerator.load_state = _wrap_load_state(accelerator.load_state)
    move_incomplete_folders()


def move_incomplete_folders() -> None:
    """Move each folder that an earlier incarnation began and did not finish. All ranks may do this at the same time."""
    for path, record in _read_earlier_records().items():
        folder = Path(record.folder)
        with suppress(FileNotFoundError):  # Another rank was faster, or the folder was never created.
            if record.overwrites or not is_incomplete(record, [entry.name for entry in folder.iterdir()]):
                continue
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
    """Return whether a new folder with these files lacks part of what the main process writes."""
    if record.is_main:
        return not record.is_finished
    return all(name.startswith(_RNG_PREFIX) for name in names)  # The main process died before it began.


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
    for path in records.get_records_directory().glob("accelerate-*.json"):
        with suppress(OSError, ValueError, TypeError):
            record = SaveRecord(**json.loads(path.read_text()))
            if record.job_uid != records.get_job_uid() or record.incarnation < records.get_incarnation():
                found[path] = record
    return found


@guarded(FEATURE)
def _write_record(record: SaveRecord) -> None:
    path = records.get_records_directory() / f"accelerate-{records.get_rank()}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".tmp").write_text(json.dumps(asdict(record)))
    path.with_suffix(".tmp").replace(path)


@guarded(FEATURE)
def _build_record(accelerator: Any, output_dir: Any) -> SaveRecord | None:
    if accelerator.project_configuration.automatic_checkpoint_naming:
        output_dir = Path(accelerator.project_dir, "checkpoints", f"checkpoint_{accelerator.save_iteration}")
    if output_dir is None:
        return None
    folder = Path(output_dir).resolve()
    return SaveRecord(
        folder=str(folder),
        job_uid=records.get_job_uid(),
        incarnation=records.get_incarnation(),
        is_main=accelerator.is_main_process,
        overwrites=_has_earlier_files(folder, accelerator.is_main_process),
    )


def _has_earlier_files(folder: Path, is_main: bool) -> bool:
    """Return whether the folder has files that this save has not written. Other ranks may already be writing to it."""
    if not is_main or not folder.is_dir():
        return False
    names = (entry.name for entry in folder.iterdir())
    return any(name == f"{_RNG_PREFIX}0.pkl" or not name.startswith((_RNG_PREFIX, ".")) for name in names)


def _wrap_save_state(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def save_state(self: Any, output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        if (record := _build_record(self, output_dir)) is not None:
            _write_record(record)
        result = original(self, output_dir, *args, **kwargs)
        if record is not None:
            _write_record(replace(record, is_finished=True))
        return result

    return save_state


@guarded(FEATURE)
def _is_partly_overwritten(folder: Any) -> bool:
    torn = (r.folder for r in _read_earlier_records().values() if r.overwrites and not r.is_finished)
    return folder is not None and str(Path(folder).expanduser().resolve()) in torn


def _wrap_load_state(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def load_state(self: Any, input_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        if _is_partly_overwritten(input_dir):
            _refuse_folder(input_dir)
        return original(self, input_dir, *args, **kwargs)

    return load_state


def _refuse_folder(folder: Any) -> None:
    """End the rank with the exit code that is never retried."""
    print(
        f"{os.fspath(folder)} is incomplete: a save into it was interrupted, so it may have files of two steps. Remove "
        "it, and save each checkpoint into a new folder",
        file=sys.stderr,
        flush=True,
    )
    raise SystemExit(ExitCode.USER_ERROR)
