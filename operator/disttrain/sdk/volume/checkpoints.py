"""Finds a job's checkpoints on its volume, and reads their manifests."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Literal

from disttrain.sdk import errors
from disttrain.sdk.volume.access import Volume
from disttrain.sdk.volume.protocol import Entry
from disttrain_contract import paths
from disttrain_contract.checkpoint_files import ManifestFile, list_manifest_files, parse_manifest

MAX_MANIFEST_BYTES = 16 * 1024 * 1024
STEP_DIRECTORY = rf"{paths.CHECKPOINTS}/(?:{paths.CALL_PREFIX}(\d+)/)?step-(\d{{8,18}})"
"""The pattern of a checkpoint's path in the job's folder. Its groups are the call and the step."""
_TRAINER_DIRECTORY = r"(?:^|/)checkpoint-(\d+)"
_TRAINER_STATE = "trainer_state.json"
_INTERNAL = (paths.LOGS, paths.PACKAGES, paths.SOURCES, paths.PREVIOUS_RUNS)
_NOT_SEARCHED = rf"^({'|'.join(_INTERNAL)})$|(^|/)\."


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointInfo:
    """A checkpoint on a job's volume.

    Attributes:
        path: Its path, as `download` takes it.
        step: The number of completed steps, or None if the name of a script's checkpoint does not contain it.
        format: `disttrain`, `Trainer`, `Lightning` or `Loop`, or None if its manifest is damaged.
        call: The number of the `train()` or `fit()` call that wrote it, if that is known.
        size: Its size in bytes.
        created: When it was written.
        integrity: `Committed` if it has a manifest and all of its files have the right size, and `Verified` if their
            digests were compared too. `NoManifest` is a checkpoint that the script itself has saved.
        problem: The problem of a `Damaged` checkpoint.
    """

    path: str
    step: int | None
    format: str | None
    call: int | None = None
    size: int
    created: datetime
    integrity: Literal["Committed", "Verified", "Damaged", "NoManifest"]
    problem: str | None = None


def find_size_problem(files: Mapping[str, ManifestFile], sizes: Mapping[str, int]) -> str | None:
    """Describe the first file of a manifest that is missing or has another size."""
    for name, file in files.items():
        if name not in sizes:
            return f"{name} is missing"
        if sizes[name] != file.size:
            return f"{name} has {sizes[name]} bytes instead of {file.size}"
    return None


def list_checkpoints(volume: Volume, folder: str, *, verify: bool) -> list[CheckpointInfo]:
    """Return the committed checkpoints by call and step, followed by the script's own checkpoints by age."""
    keep = rf"^{STEP_DIRECTORY}(/|$)|{_TRAINER_DIRECTORY}/|\.ckpt(/|$)"
    entries = volume.scan(folder, recursive=True, skip=_NOT_SEARCHED, keep=keep)
    committed = []
    for entry in entries:
        if entry.kind == "directory" and re.fullmatch(STEP_DIRECTORY, entry.name):
            checkpoint = _inspect(volume, folder, entry, _list_sizes(entries, entry.name), verify=verify)
            if checkpoint.integrity != "Damaged" or _exists(volume, f"{folder}/{entry.name}"):
                committed.append(checkpoint)  # Otherwise the job has deleted it in the meantime.
    committed.sort(key=lambda checkpoint: (checkpoint.call or 0, checkpoint.step or 0))
    others = [entry for entry in entries if not re.match(STEP_DIRECTORY, entry.name)]
    return committed + sorted(_list_script_checkpoints(others), key=lambda checkpoint: checkpoint.created)


def find_latest(checkpoints: Sequence[CheckpointInfo]) -> CheckpointInfo | None:
    """Return the newest committed checkpoint that is not damaged, or else the newest one of the script."""
    committed = [checkpoint for checkpoint in checkpoints if checkpoint.integrity in ("Committed", "Verified")]
    return next(reversed(committed or [c for c in checkpoints if c.integrity == "NoManifest"]), None)


def to_datetime(mtime_ns: int) -> datetime:
    """Convert a file's modification time."""
    return datetime.fromtimestamp(mtime_ns / 1e9, UTC)


def _inspect(volume: Volume, folder: str, entry: Entry, sizes: Mapping[str, int], *, verify: bool) -> CheckpointInfo:
    match = re.fullmatch(STEP_DIRECTORY, entry.name)
    directory = f"{folder}/{entry.name}"
    assert match is not None
    found = CheckpointInfo(
        path=f"/{entry.name}", step=int(match[2]), format=None, call=int(match[1]) if match[1] else None,
        size=sum(sizes.values()), created=to_datetime(entry.mtime_ns), integrity="Damaged",
    )  # fmt: skip
    try:
        manifest, _ = parse_manifest(volume.read(f"{directory}/{paths.MANIFEST}", limit=MAX_MANIFEST_BYTES))
        files = list_manifest_files(manifest)
        found = replace(found, format=str(manifest.get("framework") or "disttrain"))
        # The scan leaves out hidden files, which a framework's checkpoint may have.
        hidden = {name: volume.describe(f"{directory}/{name}").size for name in files if re.search(r"(^|/)\.", name)}
        if problem := find_size_problem(files, {**sizes, **hidden}):
            return replace(found, problem=problem)
        if verify:
            for name, file in files.items():
                if volume.hash(f"{directory}/{name}") != file.sha256:
                    return replace(found, problem=f"{name} does not match its digest")
    except errors.VolumeError as error:
        if not error.is_gone:
            raise
        return replace(found, problem=f"{error.path.rpartition('/')[2]} is missing")
    except ValueError as error:
        return replace(found, problem=str(error))
    return replace(found, integrity="Verified" if verify else "Committed")


def _list_script_checkpoints(entries: Sequence[Entry]) -> list[CheckpointInfo]:
    found = []
    for entry in entries:
        directory, _, file = entry.name.rpartition("/")
        if file == _TRAINER_STATE and (match := re.search(f"{_TRAINER_DIRECTORY}$", directory)):
            name = directory
            kind = "Trainer"
        elif file.endswith(".ckpt"):  # Sharded strategies write a directory of this name.
            name = entry.name
            kind = "Lightning"
            match = re.search(r"step[=_-](\d+)", file)
        else:
            continue
        is_file = name == entry.name and entry.kind == "file"
        checkpoint = CheckpointInfo(
            path=name.removeprefix(f"{paths.WORK}/") if name.startswith(f"{paths.WORK}/") else f"/{name}",
            step=int(match[1]) if match else None,
            format=kind,
            size=entry.size if is_file else sum(_list_sizes(entries, name).values()),
            created=to_datetime(entry.mtime_ns),
            integrity="NoManifest",
        )
        found.append(checkpoint)
    return found


def _list_sizes(entries: Sequence[Entry], directory: str) -> dict[str, int]:
    prefix = f"{directory}/"
    return {e.name.removeprefix(prefix): e.size for e in entries if e.kind == "file" and e.name.startswith(prefix)}


def _exists(volume: Volume, path: str) -> bool:
    try:
        volume.describe(path)
    except errors.NoSuchFile:
        return False
    return True
