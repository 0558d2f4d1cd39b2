"""Runs the programs that a preparation needs, and copies their output to the pod's log."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

logger = logging.getLogger(__name__)
_KEPT_LINES = 60
_WRITE_EXIT_CODE = (
    "import os, sys; os.write(int(sys.argv[1]), b'%d' % os.spawnvp(os.P_WAIT, sys.argv[2], sys.argv[2:]))"
)
"""The program's parent. A running agent reaps all of its own children, for which `Popen` then reports success."""


def run_program(
    command: Sequence[str],
    environment: Mapping[str, str],
    directory: Path | None = None,
    is_logged: Callable[[str], bool] = bool,
) -> tuple[int, list[str]]:
    """Run a program, and return its exit code and the last lines that were logged. An exception kills its processes."""
    lines: deque[str] = deque(maxlen=_KEPT_LINES)
    with tempfile.TemporaryFile() as exit_code, subprocess.Popen(
        [sys.executable, "-S", "-c", _WRITE_EXIT_CODE, str(exit_code.fileno()), *command], env=environment,
        cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        errors="replace", start_new_session=True, pass_fds=[exit_code.fileno()],
    ) as process:  # fmt: skip
        assert process.stdout is not None
        try:
            for line in filter(is_logged, map(str.rstrip, process.stdout)):
                logger.info("%s", line)
                lines.append(line)
        except BaseException:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            raise
        status = process.wait() or -signal.SIGKILL  # It counts only if the parent has not lived to write the code.
        return int(os.pread(exit_code.fileno(), 16, 0) or status), list(lines)
