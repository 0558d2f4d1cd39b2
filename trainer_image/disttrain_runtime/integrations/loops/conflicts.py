"""Recognizes the errors of a script that makes one of its saves a second time."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterable
from pathlib import Path


def is_save_conflict(error: BaseException | None, saved_files: Iterable[str]) -> bool:
    """Return whether an error is about a path that exists, or names a saved file or its folder, of any step."""
    if isinstance(error, FileExistsError) or (isinstance(error, OSError) and error.errno == errno.ENOTEMPTY):
        return True
    # Accelerate raises a ValueError if the folder exists.
    if type(error) not in (FileNotFoundError, ValueError, AssertionError):
        return False
    filename = getattr(error, "filename", None)
    names = [str(filename)] if filename else re.findall(r"[\w./=+-]*\w", str(error))
    saved = {_mask_numbers(path) for file in map(Path, saved_files) for path in (file, *file.parents)}
    return any(_mask_numbers(name) in saved for name in names)


def _mask_numbers(path: str | Path) -> str:
    return re.sub(r"\d+", "#", os.path.realpath(path))
