"""Reads the logs that the agents of a local run write to its output directory."""

from __future__ import annotations

import heapq
import re
import time
from collections import defaultdict, deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from os import fstat
from pathlib import Path

from disttrain.local.directory import is_in_use
from disttrain.sdk.log_lines import LogLine, split_time
from disttrain_contract import names, paths

POLL_SECONDS = 0.5
_FILE = re.compile(r"(?:rank-(?P<rank>\d+)|agent-(?P<worker>\d+))\.log(?:\.1)?")


def read_local_logs(
    output_dir: Path,
    job: str,
    *,
    ranks: frozenset[int] | None = None,
    tail: int | None = None,
    since: datetime | None = None,
    follow: bool = False,
) -> Generator[LogLine]:
    """Yield the lines of all ranks and agents in all their starts, merged by time.

    Args:
        output_dir: The run's directory.
        job: The job's name.
        ranks: If set, only these ranks are read, and no agents.
        tail: If set, only this many of the existing lines of each rank and each agent are returned.
        since: If set, older lines are left out. They are from an earlier run in the same directory.
        follow: Whether to yield new lines until the run has ended.
    """
    start = ""
    if since is not None:
        start = since.strftime("%Y-%m-%dT%H:%M:%S")
    offsets: dict[int, int] = {}
    while True:
        is_running = follow and is_in_use(output_dir)  # First, so that the last pass sees all lines.
        writers: list[Iterable[LogLine]] = []
        for (source, rank), files in _list_files(output_dir, job).items():
            if ranks is None or rank in ranks:
                parts = [_read_new_lines(file, source, rank, offsets) for file in files]
                lines: Iterable[LogLine] = (line for part in parts for line in part if line.time >= start)
                if tail is not None:
                    lines = deque(lines, maxlen=tail)
                writers.append(lines)
        yield from heapq.merge(*writers, key=lambda line: line.time)
        if not is_running:
            return
        tail = None
        time.sleep(POLL_SECONDS)


def _list_files(output_dir: Path, job: str) -> dict[tuple[str, int | None], list[Path]]:
    """Return the files of each agent and each rank, oldest first."""
    files: dict[tuple[str, int | None], list[Path]] = defaultdict(list)
    found = (output_dir / paths.LOGS).glob("*/*.log*")
    for file in sorted(found, key=lambda file: (len(file.parent.name), file.parent.name, file.suffix == ".log")):
        if (match := _FILE.fullmatch(file.name)) is None:
            continue
        if match["rank"]:
            files[job, int(match["rank"])].append(file)
        else:
            files[names.pod_name(job, int(match["worker"])), None].append(file)
    return files


def _read_new_lines(path: Path, source: str, rank: int | None, offsets: dict[int, int]) -> Iterator[LogLine]:
    """Continue at the offset of the file's inode, because an agent renames a file that has become too large."""
    with suppress(FileNotFoundError), path.open("rb") as file:  # An agent deletes its oldest logs.
        status = fstat(file.fileno())
        if offsets.get(status.st_ino, 0) <= status.st_size:  # Otherwise the inode now belongs to a new file.
            file.seek(offsets.get(status.st_ino, 0))
        offsets[status.st_ino] = file.tell()
        stamp = ""
        for raw in file:
            if not raw.endswith(b"\n"):  # It is still being written.
                return
            offsets[status.st_ino] += len(raw)
            own_stamp, text = split_time(raw[:-1])
            stamp = own_stamp or stamp
            yield LogLine(source, rank, stamp, text)
