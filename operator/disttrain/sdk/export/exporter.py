"""Chooses a checkpoint and writes its export. No file appears in the destination before all are complete."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from disttrain.sdk import errors
from disttrain.sdk.export.contents import Contents, list_contents, verify_files
from disttrain.sdk.export.loop_shards import NoModelError
from disttrain.sdk.export.sources import Candidate, CheckpointSource
from disttrain.sdk.volume.destination import STAGING, Destination, check_name
from disttrain_contract.checkpoint_files import STATIC_PREFIX, is_index_file
from disttrain_contract.export import PLAN_FILE, TRAINER_PLAN_FILE

MAX_ATTEMPTS = 4
"""How many checkpoints of a running job are tried, if the job deletes each during its export."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Exported:
    """The result of an export.

    Attributes:
        source: The checkpoint.
        step: Its number of completed steps.
        path: The local folder.
        files: The paths of the files in it.
        size: Their total size in bytes.
        warnings: Messages about missing files.
    """

    source: str
    step: int
    path: Path
    files: tuple[str, ...]
    size: int
    warnings: tuple[str, ...]


def export_model(
    source: CheckpointSource,
    dest: str | os.PathLike[str],
    *,
    step: int | None = None,
    with_base: bool = False,
    allow_pickle: bool = False,
) -> Exported:
    """Export the model of a checkpoint. See `Client.export`."""
    try:
        destination = Destination(_check_destination(dest), is_directory=True)
        checkpoint = _choose_checkpoint(source, step)
        with destination.lock():
            for _ in range(MAX_ATTEMPTS - 1):
                try:
                    return _export_checkpoint(source, checkpoint, destination, with_base, allow_pickle)
                except errors.VolumeError, errors.BadInput, FileNotFoundError:
                    if checkpoint in source.list_checkpoints():
                        raise
                    checkpoint = _choose_checkpoint(source, step)
            return _export_checkpoint(source, checkpoint, destination, with_base, allow_pickle)
    except OSError as error:
        hint = "make room and repeat the command" if error.errno == errno.ENOSPC else ""
        raise errors.BadInput(f"cannot export to {dest}: {error}", hint=hint) from error


def _check_destination(dest: str | os.PathLike[str]) -> Path:
    """Refuse a folder that has files, because `from_pretrained` could prefer one of them to the exported weights."""
    if os.fspath(dest) in ("", "-"):
        raise errors.BadInput("the destination must be a local path")
    target = Path(dest).expanduser().resolve()
    if target.is_dir() and any(path.name != STAGING for path in target.iterdir()):
        raise errors.BadInput(f"{target} is not empty", hint="choose a new directory, or remove this one")
    return target


def _choose_checkpoint(source: CheckpointSource, step: int | None) -> Candidate:
    checkpoints = source.list_checkpoints()
    if not checkpoints:
        raise errors.NoSuchFile(
            f"{source.describe()} has no committed checkpoint",
            code=errno.ENOENT,
            hint=f"wait for the first one. If the script saves its model itself, {source.suggest_copy('')}",
        )
    if not (matching := [checkpoint for checkpoint in checkpoints if step in (None, checkpoint.step)]):
        message = f"{source.describe()} has no checkpoint of step {step}"
        raise errors.NoSuchFile(message, code=errno.ENOENT, hint=f"it has {_format_steps(checkpoints)}")
    return matching[-1]


def _export_checkpoint(
    source: CheckpointSource, checkpoint: Candidate, destination: Destination, with_base: bool, allow_pickle: bool
) -> Exported:
    # It survives an interruption, so that the download continues. No exported file can have this name.
    scratch = destination.get_partial_path("/checkpoint")
    name = source.describe(checkpoint.path)
    try:
        folder = source.fetch(
            checkpoint,
            lambda file: is_index_file(file) or file in (STATIC_PREFIX + PLAN_FILE, TRAINER_PLAN_FILE),
            scratch,
        )
        contents = list_contents(folder, with_base=with_base)
        for path in contents.paths:
            check_name(path)
        if contents.conversion is not None:
            contents.conversion.check(name, allow_pickle=allow_pickle)
        source.fetch(checkpoint, contents.needed.__contains__, scratch)
        if contents.conversion is not None:
            verify_files(folder, contents.needed)
        size = _write_files(contents, destination)
    except NoModelError as error:
        shutil.rmtree(scratch, ignore_errors=True)
        message = f"checkpoint {name} cannot be exported: {error}"
        raise errors.BadInput(message, hint=source.suggest_copy(checkpoint.path)) from error
    except ValueError as error:
        others = [other for other in source.list_checkpoints() if other != checkpoint]
        hint = f"choose another one with --step: {_format_steps(others)}" if others else ""
        raise errors.DigestMismatch(f"checkpoint {name} is damaged: {error}", hint=hint) from error
    destination.commit((), contents.paths)
    return Exported(
        source=name, step=checkpoint.step, path=destination.target, files=tuple(contents.paths), size=size,
        warnings=tuple(contents.warnings),
    )  # fmt: skip


def _write_files(contents: Contents, destination: Destination) -> int:
    """Write the partial files and return their size. Remove them after an error."""
    size = 0
    try:
        for path, read_chunks in contents.files.items():
            with destination.get_partial_path(path).open("wb") as file:
                file.writelines(read_chunks())
                size += file.tell()
                file.flush()
                os.fsync(file.fileno())  # The user may delete the job next.
        if contents.conversion is not None:
            joined = destination.get_partial_path(contents.conversion.path)
            contents.conversion.run(joined)
            with joined.open("ab") as file:
                size += file.tell()
                os.fsync(file.fileno())
    except BaseException:
        for path in contents.paths:
            destination.get_partial_path(path).unlink(missing_ok=True)
        raise
    return size


def _format_steps(checkpoints: Sequence[Candidate]) -> str:
    return ", ".join(f"step {checkpoint.step}" for checkpoint in checkpoints)
