"""Large buffers take another path to the disk, which must give the same file and digest."""

from __future__ import annotations

import errno
import fcntl
import hashlib
import io
import mmap
import os
from pathlib import Path

import pytest

from disttrain_runtime.checkpoint import drafts
from disttrain_runtime.system import durable


@pytest.fixture
def body(monkeypatch: pytest.MonkeyPatch) -> memoryview:
    monkeypatch.setattr(durable, "LARGE_BYTES", 8192)
    monkeypatch.setattr(durable, "_DIRECT_CHUNK", 4096)
    memory = mmap.mmap(-1, 3 * 4096 + 5)
    memory[:] = os.urandom(len(memory))
    return memoryview(memory)


def fail_second_direct_write(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    write = os.write

    def fail(fd: int, data: bytes) -> int:
        if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT and os.fstat(fd).st_size > 4096:
            raise OSError(code, os.strerror(code))
        return write(fd, data)

    monkeypatch.setattr(os, "write", fail)


@pytest.mark.parametrize(("header_bytes", "is_refused"), [(8, False), (4096, False), (4096, True)])
def test_file_and_digest_match_parts(
    tmp_path: Path, body: memoryview, monkeypatch: pytest.MonkeyPatch, header_bytes: int, is_refused: bool
) -> None:
    if is_refused:
        fail_second_direct_write(monkeypatch, errno.EINVAL)
    data = b"h" * header_bytes + body
    assert durable.write_file(tmp_path / "file", [data[:header_bytes], body]) == (
        len(data),
        hashlib.sha256(data).hexdigest(),
    )
    assert (tmp_path / "file").read_bytes() == data


def test_error_of_direct_write_is_raised(tmp_path: Path, body: memoryview, monkeypatch: pytest.MonkeyPatch) -> None:
    if not os.major(tmp_path.stat().st_dev):
        pytest.skip("the temporary directory is not on a block device")
    fail_second_direct_write(monkeypatch, errno.ENOSPC)
    with pytest.raises(OSError, match="No space"):
        durable.write_file(tmp_path / "file", [bytes(4096), body])


@pytest.mark.parametrize("size", [0, 5, 8192, 3 * 8192, 3 * 8192 + 5])
def test_file_is_hashed_while_it_is_read(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    overlapped = []
    monkeypatch.setattr(drafts, "LARGE_BYTES", 8192)
    monkeypatch.setattr(drafts, "run_concurrently", lambda work: overlapped.append(1) or durable.run_concurrently(work))
    data = os.urandom(size)
    assert drafts.hash_file(io.BytesIO(data)) == (size, hashlib.sha256(data).hexdigest())
    assert len(overlapped) == size // 8192
