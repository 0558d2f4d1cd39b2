"""Selects the lines of a log that the page shows, from a file in the job's directory or from a pod."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import PurePosixPath

from disttrain.dashboard.files import FileReader
from disttrain.dashboard.text import clean_line
from disttrain.dashboard.views import Json
from disttrain_contract import paths

PODS, AGENTS, EARLIER = "pods", "agents", "earlier"
"""The sources of logs besides the number of a start. `EARLIER` has what earlier jobs wrote to the same directory."""
DEFAULT_LINES, MAX_LINES = 1000, 100_000
MAX_LINE_CHARACTERS = 4000
MAX_EARLIER_STARTS = 50
_PROBED_FILES = 8
"""How many files of a start are checked for lines of an earlier job. Each costs a request to the volume."""
_FIRST_READ_BYTES, _MAX_READ_BYTES = 256 * 1024, 4 * 1024 * 1024
_ROOT = PurePosixPath()
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z ")
_LOG_NAME = re.compile(r"(rank|stacks|agent)-(\d+)(?:\.[0-9a-f]{8})?\.(?:log|txt)(\.1)?")
"""In a bucket, a name has a token of the pod that wrote the file. The older part of a rotated file ends with `.1`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogQuery:
    """A request for the end of a log.

    Attributes:
        name: The file or the pod. A file's name may lack its suffixes, and an unknown name selects the first log.
        lines: The number of lines, or None for all of them at their full length.
        search: A text that each line must contain, in any case.
    """

    source: str
    name: str = ""
    lines: int | None = DEFAULT_LINES
    search: str = ""


def parse_log_query(query: Mapping[str, str]) -> LogQuery:
    """Return the query that the parameters of a request describe."""
    lines = query.get("lines", "")
    count: int | None = DEFAULT_LINES
    if lines == "all":
        count = None
    elif lines.isdecimal():
        count = min(int(lines), MAX_LINES)
    return LogQuery(
        source=query.get("source", PODS), name=query.get("name", ""), lines=count, search=query.get("search", "")
    )


def describe_log(names: list[str], name: str | None, newest_first: Iterable[str], query: LogQuery) -> Json:
    """Return the `names` of the logs, and the `name` and the `text` of one. If `isCut`, it has earlier lines too."""
    shown: list[str] = []
    is_cut = False
    search = query.search.casefold()
    for line in map(clean_line, newest_first):
        if search not in line.casefold():
            continue
        if is_cut := len(shown) == query.lines:
            break
        omitted = len(line) - MAX_LINE_CHARACTERS
        if query.lines is not None and omitted > 0:
            shown.append(f"{line[:MAX_LINE_CHARACTERS]}… [{omitted:,} more characters are in the download]")
        else:
            shown.append(line)
    return {"names": names, "name": name, "text": "\n".join(reversed(shown)), "isCut": is_cut}


def read_stored_log(files: FileReader, query: LogQuery, created: datetime | None) -> Json:
    """Return a log in the job's directory, as `describe_log` does.

    A job that continues an earlier one appends to its files, so the time of its creation separates their lines.
    """
    since = created.strftime("%Y-%m-%dT%H:%M:%S") if created is not None else ""
    directory = _ROOT / paths.LOGS
    if query.source == EARLIER:
        sizes = _list_earlier_logs(files, since)
    elif query.source.isdecimal():
        directory = paths.log_file(_ROOT, int(query.source), 0).parent
        sizes = _list_logs(files, directory)
    else:
        directory /= paths.AGENT_LOGS
        sizes = _list_logs(files, directory)
    if not sizes:
        return describe_log([], None, (), query)
    candidates = (query.name, *(name for name in sizes if name.startswith(f"{query.name}.")), *sizes)
    name = next(each for each in candidates if each in sizes)
    lines = _read_backwards(files, directory / name, sizes[name])
    select = _select_earlier_lines if query.source == EARLIER else _select_own_lines
    return describe_log(list(sizes), name, select(lines, since), query)


def _list_logs(files: FileReader, directory: PurePosixPath) -> dict[str, int]:
    sizes = files.list_sizes(directory)
    matches = filter(None, map(_LOG_NAME.fullmatch, sizes))
    return {m[0]: sizes[m[0]] for m in sorted(matches, key=lambda m: (m[1], int(m[2]), bool(m[3]), m[0]))}


def _list_earlier_logs(files: FileReader, since: str) -> dict[str, int]:
    sizes: dict[str, int] = {}
    root = _ROOT / paths.LOGS
    starts = sorted((name for name in files.list_sizes(root) if re.fullmatch(r"start-\d+", name)), reverse=True)
    for start in starts[:MAX_EARLIER_STARTS]:
        logs = _list_logs(files, root / start)
        probed = list(logs)[:_PROBED_FILES]
        beginnings = (files.read(root / start / name, 0, 64).decode(errors="replace") for name in probed)
        if any(_TIMESTAMP.match(beginning) and beginning < since for beginning in beginnings):
            sizes |= {f"{start}/{name}": size for name, size in logs.items()}
    return sizes


def _read_backwards(files: FileReader, path: PurePosixPath, size: int) -> Iterator[str]:
    """Yield the lines of a file from the last to the first, and read no more of it than the caller asks for."""
    end, length = size, _FIRST_READ_BYTES
    unfinished = b""
    while end > 0:
        start = max(0, end - length)
        data = files.read(path, start, end - start) + unfinished
        unfinished, *lines = (data.removesuffix(b"\n") if end == size else data).split(b"\n")
        yield from (line.decode(errors="replace") for line in reversed(lines))
        end, length = start, min(2 * length, _MAX_READ_BYTES)
    if size:
        yield unfinished.decode(errors="replace")


def _select_own_lines(newest_first: Iterable[str], since: str) -> Iterator[str]:
    for line in newest_first:
        stamp = _TIMESTAMP.match(line)
        if stamp is None:
            yield line
        elif line < since:
            return
        else:
            yield line[stamp.end() :]


def _select_earlier_lines(newest_first: Iterable[str], since: str) -> Iterator[str]:
    """Yield the lines with their times, which tell several earlier jobs apart."""
    for line in newest_first:
        stamp = _TIMESTAMP.match(line)
        if stamp is None:
            yield line
        elif line < since:
            yield f"{line[: len(since)]}Z {clean_line(line[stamp.end() :])}"
