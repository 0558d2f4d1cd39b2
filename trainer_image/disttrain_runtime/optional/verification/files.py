"""The files of a verification in the job's directory.

Ranks wait for each other through files, because an additional collective would change the program that is tested.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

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

    def read(self) -> list[RankRecord]:
        """Return the records of all processes of this rank."""
        return decode_records(self._path.read_bytes()) if self._path.exists() else []

    def follow(self, rank: int) -> Iterator[RankRecord]:
        """Yield the present and future records of a rank. NFS shows new data only when a file is opened."""
        offset = 0
        while True:
            with suppress(FileNotFoundError), (self._directory / f"rank-{rank}{RECORDS_SUFFIX}").open("rb") as file:
                file.seek(offset)
                lines = file.read().rpartition(b"\n")[0]
                offset += len(lines)
                yield from decode_records(lines)
            time.sleep(10 * _POLL_SECONDS)

    def wait_for_ranks(self, name: str) -> None:
        """Wait until all ranks have called this with `name`, or for `WAIT_SECONDS`."""
        (self._directory / f"{name}.{get_rank()}").touch()
        wait_until(lambda: self.has_all_markers(name))

    def has_all_markers(self, name: str) -> bool:
        """Return whether all ranks have called `wait_for_ranks` with `name`."""
        return len(list(self._directory.glob(f"{name}.*"))) >= get_world_size()


def get_world_size() -> int:
    """Return the number of ranks."""
    return int(os.environ.get("WORLD_SIZE", "1"))


def wait_until(is_done: Callable[[], bool]) -> None:
    """Wait for a condition. A timeout is not an error here, because the records show what has really happened."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_done() and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
