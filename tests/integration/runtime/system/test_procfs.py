"""Tests reading /proc for a process with an unusual name."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

from disttrain_runtime.system import procfs
from support.harness.agent_process import until


async def test_name_with_invalid_utf8(tmp_path: Path) -> None:
    """The kernel truncates names to 15 bytes, and each Cyrillic character takes two."""
    program = tmp_path / "обучение.sh"
    program.write_text("#!/bin/sh\ntrap : TERM\necho up\nread line\n")
    program.chmod(0o755)
    process = subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None and process.stdout.readline() == b"up\n"
        pid = process.pid
        assert Path(f"/proc/{pid}/comm").read_bytes() == "обучение".encode()[:15] + b"\n"
        await until(lambda: (thread := procfs.read_main_thread(pid)) and thread.state == "S")
        assert procfs.has_signal_handler(pid, signal.SIGTERM) and not procfs.has_signal_handler(pid, signal.SIGUSR1)
        assert procfs.read_tree_cpu_seconds([pid, os.getpid()])[pid] >= 0.0
        assert procfs.read_anonymous_bytes(pid) == procfs.read_resident_memory(pid).anonymous > 0
    finally:
        process.kill()
        process.communicate()
    assert procfs.read_anonymous_bytes(pid) == 0
