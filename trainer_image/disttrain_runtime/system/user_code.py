"""Tells the user's own code from Python, installed packages and the runtime.

Every Python process of a job loads this module, so it imports nothing new. It does not touch the file system either,
because the wrappers of file operations call it.
"""

from __future__ import annotations

import sys
from types import FrameType

OWN_PACKAGES = frozenset({"disttrain_runtime", "disttrain_contract"})


def is_installed_file(path: str) -> bool:
    """Return whether a file is below a directory of installed packages."""
    return "/site-packages/" in path or "/dist-packages/" in path


def is_runtime_file(path: str) -> bool:
    """Return whether a file belongs to disttrain."""
    return any(f"/{package}/" in path for package in OWN_PACKAGES)


def is_user_file(path: str) -> bool:
    """Return whether the file of a frame is the user's, where the name of its module is unknown."""
    _, separator, rest = path.partition("/python3.")
    is_standard = path.startswith("<frozen ") or bool(separator and rest.partition("/")[0].rstrip("t").isdecimal())
    return not (is_standard or is_installed_file(path) or is_runtime_file(path))


def is_user_module(name: str, path: str) -> bool:
    """Return whether the module with this name and file is the user's. The main module is, wherever it is installed."""
    package = name.partition(".")[0]
    is_library = package in sys.stdlib_module_names or package in OWN_PACKAGES or is_installed_file(path)
    return package == "__main__" or not is_library


def is_user_frame(frame: FrameType) -> bool:
    """Return whether a frame runs the user's code."""
    return is_user_module(str(frame.f_globals.get("__name__")), frame.f_code.co_filename)
