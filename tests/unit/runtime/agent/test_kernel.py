"""What /proc says of a process, whatever the process is called."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

from tests.support.harness.agent_process import until

from disttrain_runtime.agent.process_tree import cpu_seconds
from disttrain_runtime.agent.watchdog import main_thread
from disttrain_runtime.system import process as kernel


async def test_a_name_that_the_kernel_cuts_within_a_letter_is_no_obstacle(tmp_path: Path) -> None:
    """It keeps 15 bytes, and a Russian letter has two."""
    program = tmp_path / "обучение.sh"
    program.write_text("#!/bin/sh\ntrap : TERM\necho up\nread line\n")
    program.chmod(0o755)
    process = subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None and process.stdout.readline() == b"up\n"
        pid = process.pid
        assert Path(f"/proc/{pid}/comm").read_bytes() == "обучение".encode()[:15] + b"\n"
        await until(lambda: (seen := main_thread.look(pid)) and seen.state == "S")
        assert kernel.catches(pid, signal.SIGTERM) and not kernel.catches(pid, signal.SIGUSR1)
        assert cpu_seconds([pid, os.getpid()])[pid] >= 0.0
    finally:
        process.kill()
        process.communicate()
