"""Tests the ctypes wrappers of Linux system calls."""

from __future__ import annotations

import os
import re
import select
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from disttrain_runtime.system import syscalls


@pytest.mark.parametrize("libc_has_wrapper", [True, False])
def test_memfd_create(monkeypatch: pytest.MonkeyPatch, libc_has_wrapper: bool) -> None:
    if not libc_has_wrapper:
        monkeypatch.setattr(syscalls, "_libc", SimpleNamespace(syscall=syscalls._libc.syscall))
    with os.fdopen(syscalls.memfd_create("example"), "wb", buffering=0) as file:
        file.write(b"data")
        link = Path(f"/proc/self/fd/{file.fileno()}")
        assert str(link.readlink()) == "/memfd:example (deleted)" and link.read_bytes() == b"data"
        assert not os.get_inheritable(file.fileno())


def test_pidfd_signals_process() -> None:
    with subprocess.Popen(["sleep", "60"]) as process, os.fdopen(syscalls.pidfd_open(process.pid), "rb") as pidfd:
        assert not select.select([pidfd], [], [], 0)[0]
        syscalls.pidfd_send_signal(pidfd.fileno(), signal.SIGTERM)
        assert process.wait() == -signal.SIGTERM
        assert select.select([pidfd], [], [], 0)[0]
        with pytest.raises(ProcessLookupError, match="pidfd_send_signal"):
            syscalls.pidfd_send_signal(pidfd.fileno(), signal.SIGTERM)


def test_runtime_avoids_optional_stdlib_functions() -> None:
    optional = re.compile(r"\b(os|signal|fcntl)\.(memfd_|MFD_|pidfd_|P_PIDFD|F_\w*SEAL|copy_file_range|getrandom)")
    own = Path(syscalls.__file__)
    assert [path for path in own.parents[1].rglob("*.py") if path != own and optional.search(path.read_text())] == []
