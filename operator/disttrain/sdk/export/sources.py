"""The places from which a checkpoint can be exported: a folder on this machine, or a job's volume."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from disttrain.sdk import errors
from disttrain.sdk.volume.access import Progress
from disttrain.sdk.volume.checkpoints import STEP_DIRECTORY
from disttrain.sdk.volume.files import JobFiles
from disttrain_contract import paths
from disttrain_contract.checkpoint_files import StoredCheckpoint


@dataclass(frozen=True, slots=True)
class Candidate:
    """A committed checkpoint, with its path in the notation of its source."""

    path: str
    step: int


class CheckpointSource(Protocol):
    """The checkpoints of one job."""

    def list_checkpoints(self) -> Sequence[Candidate]:
        """Return the committed checkpoints, oldest first, including damaged ones."""

    def fetch(self, checkpoint: Candidate, select: Callable[[str], bool], scratch: Path) -> Path:
        """Return a local folder with at least the selected files. Files may be copied to the folder `scratch`."""

    def describe(self, path: str = "") -> str:
        """Name the source, or a path in it, for the user."""

    def suggest_copy(self, path: str) -> str:
        """Tell the user how to get the files at a path as they are."""


class FolderSource:
    """A checkpoint's folder, a job's folder, such as the output directory of a local run, or its `checkpoints`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def list_checkpoints(self) -> Sequence[Candidate]:
        folder = self._folder
        if not folder.is_dir():
            raise errors.BadInput(
                f"{folder} is not a directory", hint="name a job, a local run or a checkpoint's folder"
            )
        parent = folder / paths.CHECKPOINTS if (folder / paths.CHECKPOINTS).is_dir() else folder
        found = []
        for path in (*parent.glob("step-*"), *parent.glob(f"{paths.CALL_PREFIX}*/step-*")):
            if match := re.fullmatch(STEP_DIRECTORY, f"{paths.CHECKPOINTS}/{path.relative_to(parent).as_posix()}"):
                found.append((int(match[1] or 0), int(match[2]), str(path)))
        if not found and (folder / paths.MANIFEST).is_file():
            try:
                return [Candidate(str(folder), int(StoredCheckpoint.open(folder).manifest["step"]))]
            except (ValueError, KeyError) as error:
                raise errors.DigestMismatch(f"checkpoint {folder} is damaged: {error}") from error
        return [Candidate(path, step) for _, step, path in sorted(found)]

    def fetch(self, checkpoint: Candidate, select: Callable[[str], bool], scratch: Path) -> Path:
        return Path(checkpoint.path)

    def describe(self, path: str = "") -> str:
        return path or str(self._folder)

    def suggest_copy(self, path: str) -> str:
        return f"use the files in {self.describe(path)} as they are"


class VolumeSource:
    """The checkpoints on the volume of a job."""

    def __init__(self, name: str, files: JobFiles, on_progress: Progress = lambda done, total: None) -> None:
        self._name = name
        self._files = files
        self._on_progress = on_progress

    def list_checkpoints(self) -> Sequence[Candidate]:
        return [Candidate(c.path, c.step or 0) for c in self._files.checkpoints() if c.integrity != "NoManifest"]

    def fetch(self, checkpoint: Candidate, select: Callable[[str], bool], scratch: Path) -> Path:
        return self._files.download(checkpoint.path, scratch, select=select, on_progress=self._on_progress).path

    def describe(self, path: str = "") -> str:
        return f"{self._name}:{path}" if path else f"job {self._name}"

    def suggest_copy(self, path: str) -> str:
        return f"download the files as they are: disttrain cp {self._name}:{path or '.'} DEST"
