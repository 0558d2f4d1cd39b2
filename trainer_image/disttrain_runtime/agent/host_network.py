"""Lets an agent share the node's network with the pods of other jobs.

The rendezvous port is the only fixed port of a job. With host networking, each agent reserves a block of ports by
binding the first one for as long as it runs, and the operator takes the rendezvous ports from the block of rank zero.
"""

from __future__ import annotations

import errno
import fcntl
import secrets
import socket
import struct
from contextlib import suppress

from disttrain_contract.topology import HOST_PORT_BLOCKS, PORT_SPAN

_SIOCGIFADDR = 0x8915


def reserve_port_block(blocks: range = HOST_PORT_BLOCKS) -> socket.socket:
    """Return a socket that is bound to the first port of a block in which no port is in use.

    The search starts at a random block, so that a late rank of a deleted job is unlikely to reach another job.

    Raises:
        OSError: No block is free.
    """
    start = secrets.randbelow(len(blocks))
    for first in (*blocks[start:], *blocks[:start]):
        lock = socket.socket()
        try:
            lock.bind(("", first))
            for port in range(first + 1, first + PORT_SPAN):
                with socket.socket() as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # As TCPStore does.
                    probe.bind(("", port))
        except OSError:
            lock.close()
        else:
            return lock
    raise OSError(
        errno.EADDRINUSE,
        f"the node has no {PORT_SPAN} consecutive free ports from {blocks.start} to {blocks.stop - 1}, which a worker "
        "with hostNetwork needs. Run fewer such workers on it",
    )


def build_interface_env(address: str) -> dict[str, str]:
    """Return the variable that makes gloo use the interface with this IPv4 address, or nothing if there is none.

    By default gloo uses the address of the host name, which is a loopback address on many nodes.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # The interface has no address.
                reply = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                if socket.inet_ntoa(reply[20:24]) == address:
                    return {"GLOO_SOCKET_IFNAME": name}
    return {}
