"""Parse and filter the log lines of worker pods, and extract errors from them. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from disttrain.sdk.errors import BadInput
from disttrain_contract.log_lines import split_rank

_TIME = re.compile(r"\d{4}-\d\d-\d\dT")
_RANGE = re.compile(r"^(\d{1,9})(?:-(\d{1,9}))?$")
MAX_RANK = 1024 * 64


@dataclass(frozen=True, slots=True)
class LogLine:
    """One line of a worker's log.

    Attributes:
        pod: The name of the worker's pod.
        rank: The global rank, or None if the line does not come from a rank.
        time: RFC 3339 with nanoseconds, from the node's clock. Timestamps can be compared as strings.
        text: The line without its time and rank.
        note: Whether it is a message from the SDK or the kubelet.
    """

    pod: str
    rank: int | None
    time: str
    text: str
    note: bool = False


def parse(pod: str, line: bytes) -> LogLine:
    """Parse a timestamped line such as `2030-01-01T00:00:00.000000001Z [rank 3] loss 0.1`."""
    time, _, text = line.decode(errors="replace").partition(" ")
    # The kubelet's own errors have no timestamp, for example "failed to create fsnotify watcher".
    if not _TIME.match(time):
        return LogLine(pod, None, "", line.decode(errors="replace"), note=True)
    rank, text = split_rank(text)
    return LogLine(pod, rank, time, text)


def split_time(line: bytes) -> tuple[str, str]:
    """Return the timestamp and the text of a line in a log file on the volume. Without a timestamp, it is empty."""
    whole = line.decode(errors="replace")
    time, _, text = whole.partition(" ")
    return (time, text) if _TIME.match(time) else ("", whole)


def parse_ranks(text: str) -> frozenset[int]:
    """Parse a list of ranks and ranges: `0,3-5` gives {0, 3, 4, 5}. Raises BadInput if it is malformed."""
    ranks: set[int] = set()
    for part in text.split(","):
        match = _RANGE.match(part.strip())
        first, last = (int(match[1]), int(match[2] or match[1])) if match else (1, 0)
        if first > last or last > MAX_RANK:
            raise BadInput(f"{part.strip()!r} is not a rank or a range of ranks", hint="for example: --rank 0,3-5")
        ranks.update(range(first, last + 1))
    return frozenset(ranks)


def filter_ranks(lines: Iterable[LogLine], ranks: frozenset[int] | None) -> Iterator[LogLine]:
    """Keep the notes and the lines of the given ranks. If `ranks` is None, keep all lines."""
    return (line for line in lines if ranks is None or line.note or line.rank in ranks)


_TRACEBACK_START = "Traceback (most recent call last):"
_CHAINED = ("During handling of the above exception", "The above exception was the direct cause")
_ERROR_LINE = re.compile(
    r"\b(ERROR|CRITICAL|FATAL)\b|^\w*(Error|Exception)\b|out of memory|\bKilled\b|Segmentation fault|Fatal Python error"
    # An exception anywhere in a line, for example with its module or after the name of the program.
    r"|\w(Error|Exception): (?!\d)|: (Error|error:) "
    # The interpreter, a shell, the dynamic loader or the container runtime could not start a program.
    r"|: No module named |: can't (open file|find '__main__' module) |: (command )?not found$|^exec \S+: "
    r"|: (No such file or directory|Permission denied)$|error while loading shared libraries"
    r"|^\[agent\] (rank \d+ failed|the agent failed|the image cannot run|the worker pod is misconfigured)"
    r"|^\[agent\] rank \d+ has a communication error"
)
_INNER_PREFIX = re.compile(r"^(?:\[agent\] |\[(?:default|rank)\d+\]: ?)+")
"""Prefixes that torch, torchrun and the agent add to each line of a traceback."""


@dataclass(frozen=True, slots=True)
class ErrorBlock:
    """The error lines of one rank or agent in one pod, in order."""

    pod: str
    rank: int | None
    time: str
    lines: tuple[str, ...]


def find_errors(lines: Iterable[LogLine], first: int | None = None) -> list[ErrorBlock]:
    """Group tracebacks and error lines by rank, sorted by the time of each group's first line.

    Args:
        lines: Log lines in chronological order.
        first: A rank to put first, typically the one that the operator identified as the cause.
    """
    by_source: dict[tuple[str, int | None], list[LogLine]] = {}
    in_traceback: dict[tuple[str, int | None], bool] = {}
    for line in lines:
        source = (line.pod, line.rank)
        keep, in_traceback[source] = _classify_line(line.text, in_traceback.get(source, False))
        if keep:
            by_source.setdefault(source, []).append(line)
    blocks = [
        ErrorBlock(pod, rank, group[0].time, tuple(k.text for k in group)) for (pod, rank), group in by_source.items()
    ]
    return sorted(blocks, key=lambda b: (b.rank != first if first is not None else False, b.time))


def _classify_line(text: str, in_traceback: bool) -> tuple[bool, bool]:
    """Return whether a line is part of an error, and whether a traceback continues after it."""
    if _TRACEBACK_START in text:
        return True, True
    if in_traceback:
        # Indented lines are frames, and the first other line is the exception. A blank line may precede a chained
        # traceback.
        unprefixed = _INNER_PREFIX.sub("", text)
        return True, not unprefixed.strip() or unprefixed[:1].isspace() or unprefixed.startswith(_CHAINED)
    return bool(_ERROR_LINE.search(text)) or text.startswith(_CHAINED), False
