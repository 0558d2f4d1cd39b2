"""Reads the command lines of processes."""

from __future__ import annotations

from pathlib import Path


def command_line(pid: int) -> bytes:
    """Return the NUL-separated command line, which is empty if the process has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""
