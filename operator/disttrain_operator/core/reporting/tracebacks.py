"""Shortens tracebacks and stacks for the status. The logs keep all frames."""

from __future__ import annotations

import re
from itertools import groupby

from disttrain_operator.core.wording import keep_last_lines

_PART = re.compile(
    r'^  File "(?P<file>.*)", line \d+.*\n?(?:    .*\n?)*(?:  \[Previous line .*\n?)?'  # Python and faulthandler
    r"|^    \S+ \((?P<sampled_file>[^()\n]*):\d+\)$\n?"  # py-spy
    r"|.+\n?|\n",
    re.MULTILINE,
)
_RUNTIME_FILE = re.compile(r"(?:^|/)(?:disttrain_(?:runtime|contract)/|runpy\.py$)|^<frozen runpy>")
_LIBRARY_FILE = re.compile(r"/(?:site|dist)-packages/|/python3\.\d+t?/|^<frozen ")


def shorten_traceback(text: str, limit: int) -> str:
    """Return the last `limit` characters of a traceback that begins with the user's code and omits the runtime.

    An innermost frame of the runtime stays, because the user's code would otherwise seem to have raised its error.
    """
    parts: list[re.Match[str]] = []
    for are_frames, group in groupby(_PART.finditer(text), lambda match: bool(_get_file(match))):
        matches = list(group)
        parts += _select_frames(matches) if are_frames else matches
    return keep_last_lines("".join(part[0] for part in parts), limit)


def select_user_frames(text: str) -> str:
    """Return the frames of the user's code in the last traceback of a chain, and the exception."""
    parts = list(_PART.finditer(text.rpartition("Traceback (most recent call last):\n")[2]))
    frames = [part for part in parts if _get_file(part)]
    own = [each for each in frames if not any(p.search(_get_file(each)) for p in (_RUNTIME_FILE, _LIBRARY_FILE))]
    kept = own or frames[-1:]
    return "".join(part[0] for part in parts if part in kept or not _get_file(part))


def _get_file(part: re.Match[str]) -> str:
    return part["file"] or part["sampled_file"] or ""


def _select_frames(frames: list[re.Match[str]]) -> list[re.Match[str]]:
    others = [frame for frame in frames if not _RUNTIME_FILE.search(_get_file(frame))]
    # An installed program has only the frames of libraries.
    first = next((index for index, frame in enumerate(others) if not _LIBRARY_FILE.search(_get_file(frame))), 0)
    return others[first:] if frames[-1] in others else [*others[first:], frames[-1]]
