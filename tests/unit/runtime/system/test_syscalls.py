"""Tests the ctypes wrappers of Linux system calls."""

from __future__ import annotations

import os
import re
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


def test_runtime_avoids_optional_stdlib_functions() -> None:
    optional = re.compile(r"\b(os|signal|fcntl)\.(memfd_|MFD_|pidfd_|P_PIDFD|F_\w*SEAL|copy_file_range|getrandom)")
    own = Path(syscalls.__file__)
    assert [path for path in own.parents[1].rglob("*.py") if path != own and optional.search(path.read_text())] == []
