"""Extracts the Python traceback that ended a program from its stderr. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile

from disttrain_runtime.system.exception_chain import HEADER, flatten_groups, is_link, shorten_message

_RANK_PREFIX = re.compile(r"^(?:\[(?:default|rank)?\d+\]: ?)+")
"""torch's exception hook prefixes each traceback line with `[rank0]: `, and torchrun's tee adds `[default0]:`."""
_OPEN_LINE = re.compile(
    r"^(?!(?:\[(?:default|rank)?\d+\]: ?)* +\| )"  # The margin of an exception group stays.
    r".*?((?:\[(?:default|rank)?\d+\]: ?)*(?:  \+ Exception Group )?Traceback \(most recent call last\):)$",
    re.MULTILINE,
)
_NCCL_DETAILS = re.compile(r"(?:\nnccl[A-Z]\w+: .*)?(?:\nLast error:\n.*|\nNCCL Last Error:.*)?")
"""The further lines of an NCCL error's message, which have its cause."""
_CHECKPOINT_ERROR = "CheckpointException ranks:"
"""torch's distributed checkpoint follows this line with the tracebacks of the ranks that have failed."""
_FATAL = "Fatal Python error: "
_OTHER_OUTPUT = re.compile(
    r"\[[IWE]\d|[IWE]\d{4} |.*\w+Warning: |Exception ignored |terminate called |Fatal Python error: |wandb: "
    r"|\d{4}-\d\d-\d\d|\[?(DEBUG|INFO|WARNING|ERROR)\b|.*\d+%\||.*: line \d+: |disttrain|\+-{16}"
)
"""The lines of loggers, progress bars, shells and the interpreter's exit. Nothing else marks the end of a message."""
_MAX_DETAIL_LINES = 40
_MAX_SUMMARY_CHARS = 400
_SYNTAX_ERROR = re.compile(r"^(SyntaxError|IndentationError|TabError): ")


@dataclass(frozen=True, slots=True)
class ParsedTraceback:
    """The text of a traceback, and its last line, such as `ValueError: bad input`."""

    text: str
    message: str
    chain: str = ""
    """The text together with the text of the causes, contexts and group members."""
    details: str = ""
    """The further lines of the message, which `text` lacks. They take no part in classifying the error."""

    @property
    def summary(self) -> str:
        """The whole message on one line. It ends with " ..." if it is cut."""
        details = " ".join(self.details.split())
        if len(details) > _MAX_SUMMARY_CHARS:
            details = f"{details[:_MAX_SUMMARY_CHARS]} ..."
        return f"{self.message} {details}".rstrip()

    @property
    def full_message(self) -> str:
        """The message and the lines of the text that follow it."""
        return self.text[self.text.rfind(self.message) :]


def strip_progress_bars(stderr: str) -> str:
    """Remove the unterminated line that a progress bar leaves in front of a traceback's header."""
    return _OPEN_LINE.sub(r"\1", stderr)


def find_last_traceback(stderr: str) -> ParsedTraceback | None:
    """Return the last traceback, or else a syntax error of the main file, or else faulthandler's fatal error."""
    if traces := parse_tracebacks(stderr):
        return traces[-1]
    lines = _split_lines(stderr)
    return _find_syntax_error(lines) or _find_fatal_error(lines)


def parse_tracebacks(stderr: str) -> list[ParsedTraceback]:
    """Return all complete tracebacks, in order."""
    lines = _split_lines(stderr)
    prefixes = [match[0].rstrip() if (match := _RANK_PREFIX.match(line)) else "" for line in stderr.splitlines()]
    starts = [i for i, line in enumerate(lines) if line == HEADER]
    traces = []
    chain_start = 0
    for start, limit in pairwise([*starts, len(lines)]):
        chain_start = _find_chain_start(lines, start, chain_start)
        if (trace := _parse_traceback(lines[start:limit])) is not None:
            end = start + trace.text.count("\n") + 1
            same_writer = takewhile(lambda i: prefixes[i] == prefixes[i - 1], range(end, limit))
            # A program that has only logged an exception goes on to print other things.
            is_uncaught = bool(prefixes[start]) or ", in <module>" in trace.text
            details = _join_details([lines[i] for i in same_writer]) if is_uncaught else ""
            traces.append(replace(trace, chain="\n".join(lines[chain_start:limit]), details=details))
    return traces


def _join_details(following: list[str]) -> str:
    """Return those of the lines after an exception's first one that belong to its message."""
    lines = list(takewhile(lambda line: not (is_link(line) or _OTHER_OUTPUT.match(line)), following))
    if len(lines) > _MAX_DETAIL_LINES:
        lines = [*lines[: _MAX_DETAIL_LINES // 2], "...", *lines[-_MAX_DETAIL_LINES // 2 :]]
    return shorten_message("\n".join(lines).rstrip())


def _find_chain_start(lines: list[str], header: int, previous_start: int) -> int:
    """Return where the chain of the traceback at `header` starts, given where the previous chain starts."""
    is_linked = any(map(is_link, lines[max(0, header - 2) : header]))  # A blank line may follow the link.
    return previous_start if is_linked else header


def _split_lines(stderr: str) -> list[str]:
    return list(flatten_groups(_RANK_PREFIX.sub("", line.rstrip()) for line in stderr.splitlines()))


def _parse_traceback(lines: list[str]) -> ParsedTraceback | None:
    """Parse one traceback. Frames are indented, and the first line that is not is the exception."""
    for i, line in enumerate(lines[1:], start=1):
        if line and not line.startswith(" "):
            if _CHECKPOINT_ERROR in line and (cause := _parse_traceback(lines[i + 1 :])) is not None:
                return ParsedTraceback("\n".join([*lines[: i + 1], cause.text]), cause.message)
            details = _NCCL_DETAILS.match("\n".join(["", *lines[i + 1 : i + 4]]))
            text = "\n".join([*lines[:i], shorten_message(line)])
            return ParsedTraceback(text + (details[0] if details else ""), line)
    return None


def _find_syntax_error(lines: list[str]) -> ParsedTraceback | None:
    """Find a syntax error of the main file, which the interpreter prints without a traceback header."""
    for end in range(len(lines) - 1, 0, -1):
        if _SYNTAX_ERROR.match(lines[end]):
            start = end - 1
            while start > 0 and lines[start].startswith("   "):
                start -= 1
            if lines[start].startswith('  File "'):
                return ParsedTraceback("\n".join(lines[start : end + 1]), lines[end])
    return None


def _find_fatal_error(lines: list[str]) -> ParsedTraceback | None:
    for i, line in enumerate(lines):
        if line.startswith(_FATAL):
            return ParsedTraceback("\n".join(lines[i : i + 60]), line.removeprefix(_FATAL))
    return None
