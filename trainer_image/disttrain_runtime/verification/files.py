"""The files of a verification in the job's directory.

Ranks wait for each other through files, because an additional collective would change the program that is tested.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from disttrain_contract import paths
from disttrain_contract.verification import RECORDS_DIRECTORY, RECORDS_SUFFIX, RankRecord, RecordKind, decode_records
from disttrain_runtime.instrumentation.records import get_incarnation, get_rank

WAIT_SECONDS = 120.0
_POLL_SECONDS = 0.005


class RecordFiles:
    """Reads and writes the files of the rank that this process currently is."""

    def __init__(self, job_dir: Path) -> None:
        self.job_dir = job_dir
        self._directory = job_dir / RECORDS_DIRECTORY

    @property
    def _path(self) -> Path:
        return self._directory / f"rank-{get_rank()}{RECORDS_SUFFIX}"

    def append(self, kind: RecordKind, **fields: Any) -> None:
        """Add a record with these fields of `RankRecord`."""
        self._directory.mkdir(parents=True, exist_ok=True)
        with self._path.open("ab") as file:
            file.write(RankRecord(kind=kind, rank=get_rank(), incarnation=get_incarnation(), **fields).encode())

    def read_steps(self) -> list[RankRecord]:
        """Return the steps that all processes of this rank have recorded."""
        records = decode_records(self._path.read_bytes()) if self._path.exists() else []
        return [record for record in records if record.kind is RecordKind.STEP]

    def wait_for_ranks(self, kind: RecordKind) -> None:
        """Wait until all ranks have called this with `kind`, or for `WAIT_SECONDS`."""
        (self._directory / f"{kind}-{get_rank()}").touch()
        wait_until(lambda: self.has_all_markers(kind))

    def has_all_markers(self, kind: RecordKind) -> bool:
        """Return whether all ranks have called `wait_for_ranks` with `kind`."""
        return len(list(self._directory.glob(f"{kind}-*"))) >= get_world_size()

    def has_checkpoint(self, step: int) -> bool:
        """Return whether the runtime has committed a checkpoint of this step or a later one."""
        directories = os.walk(self.job_dir / paths.CHECKPOINTS)
        names = (Path(directory).name for directory, _, files in directories if paths.MANIFEST in files)
        return any(name.removeprefix("step-").isdecimal() and name >= paths.step_dir_name(step) for name in names)


def get_world_size() -> int:
    """Return the number of ranks."""
    return int(os.environ.get("WORLD_SIZE", "1"))


def wait_until(is_done: Callable[[], bool], seconds: float = WAIT_SECONDS) -> None:
    """Wait for a condition. A timeout is not an error here, because the records show what has really happened."""
    deadline = time.monotonic() + seconds
    while not is_done() and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
