"""Recognizes the commands whose ranks can be forked from the fork server instead of being executed.

A command qualifies if it runs a file, a module or a string with the agent's own interpreter, and uses no interpreter
option that would have to take effect at startup.
"""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

_IGNORED_OPTIONS = frozenset({"-u"})
"""The output of ranks is always unbuffered."""
_TORCH_IMPORT = re.compile(r"\b(import|from) [\w, ]*\b(torch|accelerate|transformers|(pytorch_)?lightning)\b")


@dataclass(frozen=True, slots=True)
class PythonCommand:
    """The file, the module or the code that a Python command line runs, and its arguments."""

    file: str | None
    module: str | None
    arguments: tuple[str, ...]
    code: str | None = None


def parse_python_command(argv: Sequence[str]) -> PythonCommand | None:
    """Parse `python [-u]` followed by `file.py`, `-m module` or `-c code`. Return None for any other form."""
    arguments = list(argv[1:])
    while arguments and arguments[0] in _IGNORED_OPTIONS:
        arguments.pop(0)
    if len(arguments) >= 2 and arguments[0] == "-m":
        return PythonCommand(None, arguments[1], tuple(arguments[2:]))
    # Other one-liners gain nothing from a fork server, and would have to wait for it.
    if len(arguments) >= 2 and arguments[0] == "-c" and _TORCH_IMPORT.search(arguments[1]):
        return PythonCommand(None, None, tuple(arguments[2:]), arguments[1])
    if arguments and not arguments[0].startswith("-") and arguments[0].endswith(".py"):
        return PythonCommand(arguments[0], None, tuple(arguments[1:]))
    return None


def can_fork(argv: Sequence[str], path: str | None, interpreter: str = sys.executable) -> bool:
    """Return whether the command has a supported form and, looked up in `path`, starts `interpreter`."""
    executable = shutil.which(argv[0], path=path) if argv else None
    if executable is None or parse_python_command(argv) is None:
        return False
    # Compare the directories too: the interpreter of a virtual environment is a link to the interpreter of another one.
    requested = Path(executable)
    current = Path(interpreter)
    return requested.parent.samefile(current.parent) and requested.samefile(current)
