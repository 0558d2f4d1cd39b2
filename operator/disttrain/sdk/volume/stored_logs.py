"""Reads the logs that the agents have copied to a job's volume, including the logs of pods that no longer exist."""

from __future__ import annotations

import heapq
import re
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime

from disttrain.sdk import errors
from disttrain.sdk.log_lines import LogLine, split_time
from disttrain.sdk.volume.access import Volume
from disttrain_contract import names, paths

MAX_READ_BYTES = 4 * 1024 * 1024
MAX_BUFFER_BYTES = 64 * 1024 * 1024
"""Limits the memory of all files together, because the merge holds a part of each."""
_FILE = re.compile(rf"(?:start-(\d+)/rank-(\d+)|{paths.AGENT_LOGS}/agent-(\d+))(?:\.[0-9a-f]{{8}})?\.log(\.1)?")
"""In a bucket, the name also has a token of the pod that wrote the file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _LogFile:
    path: str
    size: int
    rank: int | None
    source: str
    """The name of the agent's pod. A rank's file does not say in which pod it ran, so it has the job's name."""
    order: tuple[int, ...]


def read_stored_logs(
    volume: Volume, job: str, *, ranks: frozenset[int] | None, tail: int | None, since: datetime | None
) -> Iterator[LogLine]:
    """Yield the lines of all ranks and agents, merged by time.

    Args:
        volume: The job's volume.
        job: The job's name.
        ranks: If set, only these ranks are read, and no agents.
        tail: If set, only this many lines are read from the end of each rank's and each agent's log.
        since: If set, older lines are left out. They are from an earlier job of the same name.
    """
    files = [file for file in _list_files(volume, job) if ranks is None or file.rank in ranks]
    start = since.strftime("%Y-%m-%dT%H:%M:%S") if since is not None else ""
    chunk = max(64 * 1024, min(MAX_READ_BYTES, MAX_BUFFER_BYTES // max(1, len(files))))
    by_writer: dict[tuple[str, int | None], list[Iterator[LogLine]]] = defaultdict(list)
    for file in files:
        lines = _read_lines(volume, file, tail, chunk)
        by_writer[file.source, file.rank].append(line for line in lines if not line.time or line.time >= start)
    writers = [_merge(parts) if tail is None else deque(_merge(parts), maxlen=tail) for parts in by_writer.values()]
    yield from _merge(writers)


def _merge(sources: Iterable[Iterable[LogLine]]) -> Iterable[LogLine]:
    return heapq.merge(*sources, key=lambda line: line.time)


def _list_files(volume: Volume, job: str) -> list[_LogFile]:
    directory = f"{job}/{paths.LOGS}"
    try:
        entries = volume.scan(directory, recursive=True, skip=f"^{paths.SAVE_RECORDS}$")
    except errors.NoSuchFile:
        return []
    files = []
    for entry in entries:
        if entry.kind == "file" and entry.size and (match := _FILE.fullmatch(entry.name)):
            incarnation, rank, worker, rotated = match.groups()
            file = _LogFile(
                path=f"{directory}/{entry.name}",
                size=entry.size,
                rank=int(rank) if rank else None,
                source=names.pod_name(job, int(worker)) if worker else job,
                order=(int(incarnation or 0), int(rank or worker), not rotated),
            )
            files.append(file)
    return sorted(files, key=lambda file: file.order)


def _read_lines(volume: Volume, file: _LogFile, tail: int | None, chunk: int) -> Iterator[LogLine]:
    time = ""
    for raw in _split_lines(volume, file, tail, chunk):
        stamp, text = split_time(raw)
        time = stamp or time
        yield LogLine(file.source, file.rank, time, text)


def _split_lines(volume: Volume, file: _LogFile, tail: int | None, chunk: int) -> Iterator[bytes]:
    remainder = b""
    try:
        offset = volume.find_tail(file.path, tail) if tail is not None else 0
        while offset < file.size and (data := volume.read(file.path, offset, min(chunk, file.size - offset))):
            offset += len(data)
            *lines, remainder = (remainder + data).split(b"\n")
            yield from lines
    except errors.VolumeError as error:
        if not error.is_gone:  # An agent deletes its oldest logs.
            raise
    if remainder:
        yield remainder
