"""A network namespace whose loopback device can be throttled."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

_CLONE_NEWNET = 0x40000000


@contextmanager
def enter_network_namespace() -> Iterator[Callable[[str], None]]:
    """Move this thread and its new children into one, and yield a function that sets a rate, such as "2mbit"."""
    libc = ctypes.CDLL(None, use_errno=True)

    def set_rate(rate: str) -> None:
        subprocess.run(f"tc qdisc replace dev lo root tbf rate {rate} burst 256kb latency 50ms".split(), check=True)

    if shutil.which("tc") is None:
        pytest.skip("tc of iproute2 is not installed")
    with Path("/proc/thread-self/ns/net").open() as original:
        if libc.unshare(_CLONE_NEWNET):
            pytest.skip(f"no network namespace can be made here: {os.strerror(ctypes.get_errno())}")
        try:
            # With packets of 64 KiB, one connection can fill the queue until another one times out.
            subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500", "gso_max_segs", "1"], check=True)
            yield set_rate
        finally:
            assert libc.setns(original.fileno(), _CLONE_NEWNET) == 0
