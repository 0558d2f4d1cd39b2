"""Runs external programs, and reports a failure with the command, its exit code and the end of its output."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

# The number of output lines in an error message.
LAST_LINES = 15


class ClusterError(Exception):
    """An error that the user can fix. The CLI prints its message without a traceback."""


def run(
    argv: Sequence[str],
    *,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    stdin: str | None = None,
    check: bool = True,
) -> str:
    """Run a program and return its stdout. Raises ClusterError if it fails and `check` is true."""
    process = subprocess.run(argv, env=_merge_env(env), cwd=cwd, input=stdin, capture_output=True, text=True)
    if check and process.returncode != 0:
        raise _make_error(argv, process.returncode, (process.stderr + process.stdout).splitlines())
    return process.stdout


def stream(
    argv: Sequence[str],
    on_line: Callable[[str], None],
    *,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    log: Path | None = None,
    on_start: Callable[[int], None] = lambda _: None,
) -> None:
    """Run a program, passing its PID to `on_start`, and each line to `on_line` and `log`. Raises ClusterError."""
    last: deque[str] = deque(maxlen=LAST_LINES)
    with (
        subprocess.Popen(
            argv, env=_merge_env(env), cwd=cwd, text=True, errors="replace",
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        ) as process,
        (log or Path(os.devnull)).open("a") as log_file,
    ):  # fmt: skip
        assert process.stdout is not None
        try:
            on_start(process.pid)
            for raw in process.stdout:
                log_file.write(raw)
                last.append(raw.rstrip())
                on_line(raw.rstrip())
        except BaseException:
            process.terminate()
            raise
    if process.returncode != 0:
        raise _make_error(argv, process.returncode, list(last))


def succeeds(argv: Sequence[str]) -> bool:
    """Return whether the program exists and exits with code 0."""
    try:
        return subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True).returncode == 0
    except OSError:
        return False


def _merge_env(env: Mapping[str, str] | None) -> dict[str, str] | None:
    return None if env is None else {**os.environ, **env}


def _make_error(argv: Sequence[str], code: int, lines: list[str]) -> ClusterError:
    output = "\n".join(f"    {text[:300]}" for text in lines[-LAST_LINES:])
    return ClusterError(f"{shlex.join(argv)[:300]}\n  exited with {code}:\n{output}")
