"""A file system that a test can freeze, and a mount that has died."""

from __future__ import annotations

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def dead_mount(path: Path) -> Iterator[None]:
    """Cover a directory with a FUSE mount whose daemon has ended."""
    if not os.access("/dev/fuse", os.W_OK):
        pytest.skip("/dev/fuse is not available")
    with Path("/dev/fuse").open("r+b", buffering=0) as device:
        options = f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0,allow_other"
        if ctypes.CDLL(None).mount(b"dead", bytes(path), b"fuse", 0, options.encode()):
            pytest.skip("a mount needs more rights")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


class HangingDisk:
    """An ext4 file system in a file. While it is frozen, writes block in state D, as with an unreachable server."""

    def __init__(self, path: Path) -> None:
        self.path = path
        image = path.with_suffix(".img")
        image.touch()
        os.truncate(image, 64 << 20)
        path.mkdir()
        for command in (["mkfs.ext4", "-q", "-F", str(image)], ["mount", "-o", "loop", str(image), str(path)]):
            result = subprocess.run(command, capture_output=True, text=True, check=False)
            if result.returncode:
                pytest.skip(f"a file system of its own needs more rights: {result.stderr.strip()}")

    def freeze(self) -> None:
        subprocess.run(["fsfreeze", "--freeze", str(self.path)], check=True)

    def thaw(self) -> None:
        subprocess.run(["fsfreeze", "--unfreeze", str(self.path)], check=False, capture_output=True)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        self.freeze()
        try:
            yield
        finally:
            self.thaw()

    def __enter__(self) -> HangingDisk:
        return self

    def __exit__(self, *_: object) -> None:
        self.thaw()  # Otherwise blocked processes would outlive the test.
        subprocess.run(["umount", "--lazy", str(self.path)], check=True)
