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
from contextlib import ExitStack, suppress
from pathlib import Path

from disttrain_contract.topology import HOST_PORT_BLOCKS, PORT_SPAN

_SIOCGIFADDR = 0x8915


def bind_port(port: int, *, reuse_address: bool) -> socket.socket:
    """Return a socket that is bound to a port on all addresses, as TCPStore binds it. Raises OSError."""
    has_ipv6 = socket.has_dualstack_ipv6()
    sock = socket.socket(socket.AF_INET6 if has_ipv6 else socket.AF_INET)
    try:
        if has_ipv6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse_address)
        sock.bind(("", port))
    except OSError:
        sock.close()
        raise
    return sock


def reserve_port_block(blocks: range = HOST_PORT_BLOCKS) -> socket.socket:
    """Return a socket that is bound to the first port of a block in which no port is in use.

    The search starts at a random block, so that a late rank of a deleted job is unlikely to reach another job.

    Raises:
        OSError: No block is free.
    """
    start = secrets.randbelow(len(blocks))
    for first in (*blocks[start:], *blocks[:start]):
        with suppress(OSError), ExitStack() as cleanup:
            lock = cleanup.enter_context(bind_port(first, reuse_address=False))
            for port in range(first + 1, first + PORT_SPAN):
                bind_port(port, reuse_address=True).close()
            cleanup.pop_all()
            return lock
    raise OSError(
        errno.EADDRINUSE,
        f"the node has no {PORT_SPAN} consecutive free ports from {blocks.start} to {blocks.stop - 1}, which a worker "
        "with hostNetwork needs. Run fewer such workers on it",
    )


def build_interface_env(address: str) -> dict[str, str]:
    """Return the variable that makes gloo use the interface with this IP address, or nothing if there is none.

    By default gloo uses the address of the host name, which is a loopback address on many nodes.
    """
    with suppress(OSError):  # It is not an IPv6 address.
        digits = socket.inet_pton(socket.AF_INET6, address).hex()
        for line in Path("/proc/net/if_inet6").read_text().splitlines():
            if line.startswith(digits):
                return {"GLOO_SOCKET_IFNAME": line.split()[-1]}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # The interface has no address.
                reply = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                if socket.inet_ntoa(reply[20:24]) == address:
                    return {"GLOO_SOCKET_IFNAME": name}
    return {}
