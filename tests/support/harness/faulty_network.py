"""A network between ranks that can drop, delay, duplicate or corrupt packets in either direction.

Each host is a network namespace whose only link is a TUN device, and a thread forwards IP packets between them. TCP is
the kernel's own. The namespaces disappear when the network is closed and its ranks have exited.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Iterator

import pytest

from dev.tun import create_tun, forward_packets, leave_network, read_packets

NAMESPACE = "TEST_NETWORK_NAMESPACE"
"""The environment variable with the path of the namespace that a rank enters."""
NAME, MTU = "wire0", 1500
PacketFault = Callable[[int, int, bytes], Iterable[tuple[float, bytes]]]
"""Maps (sender, receiver, packet) to the packets that arrive, each with its delay in seconds."""
_TCP, _SYN = 6, 2


def deliver(sender: int, receiver: int, packet: bytes) -> Iterable[tuple[float, bytes]]:
    """Deliver the packet at once."""
    return [(0.0, packet)]


def address(host: int) -> str:
    """Return the IP address of a host."""
    return f"10.78.0.{host + 1}"


class Noise:
    """Flips a high mantissa bit in some of one host's full-size packets once `on` is set.

    It repairs the checksum, like a switch that corrupts a packet after checking it.
    """

    INTERVAL = 20
    """One in this many full-size packets is corrupted."""

    def __init__(self, sender: int) -> None:
        self._sender, self.on, self.changed = sender, False, 0
        self._begins: dict[bytes, int] = {}
        """The sequence number of each connection's first byte."""
        self._long = 0

    def __call__(self, sender: int, receiver: int, packet: bytes) -> Iterable[tuple[float, bytes]]:
        tcp = 4 * (packet[0] & 15)
        ports, sequence, flags = packet[tcp : tcp + 4], int.from_bytes(packet[tcp + 4 : tcp + 8]), packet[tcp + 13]
        if sender != self._sender or packet[9] != _TCP:
            return [(0.0, packet)]
        if flags & _SYN:
            self._begins[ports] = sequence + 1
        middle = len(packet) // 2 & ~3
        middle += (self._begins.get(ports, 0) - sequence + tcp + 4 * (packet[tcp + 12] >> 4) - middle) % 4
        # gloo's headers, which are full of zeros, must stay intact.
        self._long += self.on and len(packet) == MTU and bytes(5) not in packet[middle - 64 : middle + 64]
        if not self._long or self._long % self.INTERVAL:
            return [(0.0, packet)]
        self._long += 1
        self.changed += 1
        return [(0.0, _flipped(packet, tcp, middle + 2, 0x40))]


def _flipped(packet: bytes, tcp: int, at: int, bits: int) -> bytes:
    """Return the packet with the bits flipped and its checksum updated (RFC 1624)."""
    changed, word = bytearray(packet), at & ~1
    changed[at] ^= bits
    old, new, check = (
        int.from_bytes(b) for b in (packet[word : word + 2], changed[word : word + 2], packet[tcp + 16 : tcp + 18])
    )
    total = (check ^ 0xFFFF) + (old ^ 0xFFFF) + new
    total = (total & 0xFFFF) + (total >> 16)
    total = (total & 0xFFFF) + (total >> 16)
    changed[tcp + 16 : tcp + 18] = (total ^ 0xFFFF).to_bytes(2)
    return bytes(changed)


class FaultyNetwork:
    """A set of connected hosts. `fault` may be replaced at any time."""

    def __init__(self, hosts: int) -> None:
        self.fault: PacketFault = deliver
        self._blocked: frozenset[tuple[int, int]] = frozenset()
        self._links: list[int] = []
        self._namespaces: list[int] = []
        for host in range(hosts):
            self._make(host)
        self._over = threading.Event()
        self._carrier = threading.Thread(
            target=forward_packets, args=(self._links, self._route, self._over.is_set), daemon=True
        )
        self._carrier.start()

    def environment(self, host: int, leader: int) -> dict[str, str]:
        """Return the environment for a rank on host `host`."""
        where = f"/proc/{os.getpid()}/fd/{self._namespaces[host]}"
        return {NAMESPACE: where, "GLOO_SOCKET_IFNAME": NAME, "MASTER_ADDR": address(leader)}

    def partition(self, *directions: tuple[int, int]) -> None:
        """Drop all packets for exactly these (sender, receiver) pairs from now on."""
        self._blocked = frozenset(directions)

    def close(self) -> None:
        self._over.set()
        self._carrier.join()
        for fd in (*self._links, *self._namespaces):
            os.close(fd)

    def _make(self, host: int) -> None:
        """Create a host in a temporary thread, because a thread can have its own network namespace."""
        failed: list[OSError] = []

        def make() -> None:
            try:
                leave_network()
                self._namespaces.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY))
                self._links.append(create_tun(NAME, address(host), MTU))
            except OSError as error:
                failed.append(error)

        maker = threading.Thread(target=make)
        maker.start()
        maker.join()
        if failed:
            pytest.skip(f"a network of its own needs more rights: {failed[0]}")

    def _route(self, link: int) -> Iterator[tuple[float, int, bytes]]:
        sender = self._links.index(link)
        for receiver, packet in read_packets(link, len(self._links)):
            if (sender, receiver) not in self._blocked:
                for delay, arrives in self.fault(sender, receiver, packet):
                    yield delay, self._links[receiver], arrives
