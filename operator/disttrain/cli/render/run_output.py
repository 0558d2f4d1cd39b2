"""Selects the workers' lines that `disttrain run` prints, locally and on a cluster. The logs keep all of them."""

from __future__ import annotations

import re
from collections import deque

from disttrain_contract.history import PROGRESS_LINE_PREFIX

HEADER = "Traceback (most recent call last):"
MAX_TRACEBACKS = 256
MAX_TRACEBACK_LINES = 1000
MAX_REPEAT_LENGTH = 80
_REFUSAL = "disttrain_runtime.errors.RunChangedError: "
"""The summary explains this error, and its frames only show where the runtime checks."""
_PREFIX = re.compile(r"^(?:\[agent\] |\[(?:default|rank)?\d+\]: ?)+")
_NO_PROGRAM = re.compile(
    r"\S*python[\d.]*: (can't open file|can't find '__main__'|No module named|Error while finding) "
)
"""The errors that the interpreter of each rank prints without a traceback."""
_OMITTED = re.compile(
    # The job's status has the progress and the cause of a failure, and is printed as well.
    rf"{PROGRESS_LINE_PREFIX}step \d+(/\d+)?(  |$)|\[agent\] rank \d+ failed: "
    r"|\[agent\] rank \d+ has a communication error: "
)


class OutputFilter[Source]:
    """Prints each distinct traceback once, and omits the lines that the job's status repeats.

    A source identifies the process that wrote a line. Its traceback is held back until the line with the exception.
    """

    def __init__(self) -> None:
        self._open: dict[Source, list[str]] = {}
        self._shown: deque[tuple[str, ...]] = deque(maxlen=MAX_TRACEBACKS)

    def feed(self, source: Source, line: str) -> list[str]:
        """Add a line without its `[rank N]` prefix, and return the lines of this source to print now."""
        if _OMITTED.match(line):
            return []
        # An unfinished progress bar may precede the header. An exception group is indented up to its last line.
        if line.endswith(HEADER) and not line.endswith((f"| {HEADER}", f"Exception Group {HEADER}")):
            unfinished = self._open.pop(source, [])
            self._open[source] = [line]
            return unfinished
        if source not in self._open:
            if _NO_PROGRAM.match(text := _PREFIX.sub("", line)):
                if (text,) in self._shown:
                    return []
                self._shown.append((text,))
            return [line]
        lines = self._open[source]
        lines.append(line)
        if _PREFIX.sub("", line).startswith(" "):
            return self._open.pop(source) if len(lines) >= MAX_TRACEBACK_LINES else []
        del self._open[source]
        traceback = _normalize(lines[1:])
        if traceback[-1].startswith(_REFUSAL):
            return []
        if len(traceback) == 1:  # Each line has a prefix of the script's own, so this is only the first frame.
            return lines
        if traceback not in self._shown:
            self._shown.append(traceback)
            return lines
        error = line if len(line) <= MAX_REPEAT_LENGTH else f"{line[:MAX_REPEAT_LENGTH]}…"
        before = _PREFIX.sub("", lines[0]).removesuffix(HEADER)
        return [f"{before}{error} (same traceback as above)"]

    def flush(self) -> list[tuple[Source, str]]:
        """Return the lines of the tracebacks that were never completed."""
        lines = [(source, line) for source, held in self._open.items() for line in held]
        self._open.clear()
        return lines

    def has_shown(self, traceback: str) -> bool:
        """Return whether a traceback from the job's status would add nothing. It may lack some printed frames."""
        lines = _normalize(traceback.rpartition(HEADER)[2].strip("\n").splitlines())
        end = next((i for i, line in enumerate(lines) if not line.startswith(" ")), None)
        if end is None:
            return False
        return lines[end].startswith(_REFUSAL) or any(set(lines[: end + 1]) <= set(shown) for shown in self._shown)


def _normalize(lines: list[str]) -> tuple[str, ...]:
    return tuple(_PREFIX.sub("", line).rstrip() for line in lines)
