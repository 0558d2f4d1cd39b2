"""Assigns TCP ports to the servers that tests and benchmarks start.

Seconds may pass before a server listens on its port, and a test may stop the server and start it again. A port found
by binding to port 0 is not safe for that long, because the kernel also gives it to other listeners and connections.
"""

from __future__ import annotations

import fcntl
import os
import socket
import tempfile
from contextlib import suppress
from pathlib import Path

PORTS = range(12000, 20000)
"""Below the kernel's ephemeral range, and below the ports that agents choose for themselves."""


def allocate_port() -> int:
    """Return an unused port. No process of this user gets it again until all of `PORTS` have had their turn.

    Raises:
        RuntimeError: If all ports are in use.
    """
    path = Path(tempfile.gettempdir(), f"disttrain-ports-{os.getuid()}")
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b") as counter:
        fcntl.flock(counter, fcntl.LOCK_EX)
        start = int.from_bytes(counter.read(8), "big")
        for count in range(start, start + len(PORTS)):
            port = PORTS[count % len(PORTS)]
            if _is_unused(port):
                os.pwrite(counter.fileno(), (count + 1).to_bytes(8, "big"), 0)
                return port
    raise RuntimeError(f"Ports {PORTS[0]} to {PORTS[-1]} are all in use. Stop the servers of earlier test runs.")


def allocate_ports(count: int) -> list[int]:
    """Return several different ports from `allocate_port`."""
    return [allocate_port() for _ in range(count)]


def _is_unused(port: int) -> bool:
    with suppress(OSError), socket.socket() as probe:
        probe.bind(("", port))  # The wildcard address conflicts with a server on any interface.
        return True
    return False
