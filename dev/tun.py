"""Network namespaces connected through TUN devices, so that a program can delay, drop or alter each IP packet.

The kernel's real TCP runs on top. Benchmarks use this to simulate slow links, and tests to simulate faulty ones.
"""

from __future__ import annotations

import ctypes
import fcntl
import heapq
import os
import select
import struct
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import count

_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
MAX_PACKET_BYTES = 65_535
_POLL_SECONDS = 0.05
"""The longest time in seconds between two checks of the stop condition."""
Route = Callable[[int], Iterable[tuple[float, int, bytes]]]
"""Reads from a ready link and returns (delay in seconds, destination link, packet) for each packet to deliver."""
_libc = ctypes.CDLL(None, use_errno=True)


def leave_network() -> None:
    """Move the calling thread into a new, empty network namespace. Raises OSError without CAP_SYS_ADMIN."""
    if _libc.unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "creating a network namespace requires root")


def enter_network(namespace: str) -> None:
    """Move this single-threaded process into the network namespace at the given path."""
    fd = os.open(namespace, os.O_RDONLY)
    if _libc.setns(fd, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")
    os.close(fd)


def create_tun(name: str, address: str, mtu: int) -> int:
    """Create a TUN link with `address`/24 in the current namespace and return its non-blocking descriptor."""
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI))
    for command in ("link set lo up", f"link set {name} mtu {mtu} up", f"addr add {address}/24 dev {name}"):
        subprocess.run(["ip", *command.split()], check=True)
    return tun


def read_packets(link: int, num_hosts: int) -> Iterator[tuple[int, bytes]]:
    """Yield (receiver, packet) for each pending IPv4 packet, where address x.x.x.1 is receiver 0.

    Packets for addresses outside the first `num_hosts` are dropped.
    """
    while True:
        try:
            packet = os.read(link, MAX_PACKET_BYTES)
        except BlockingIOError:
            return
        receiver = packet[19] - 1  # the last byte of an IPv4 destination
        if packet[0] >> 4 == 4 and 0 <= receiver < num_hosts:
            yield receiver, packet


def forward_packets(links: Sequence[int], route: Route, should_stop: Callable[[], bool]) -> None:
    """Deliver packets between the links as `route` directs, until `should_stop()` is true."""
    waiting: list[tuple[float, int, int, bytes]] = []
    numbers = count()
    poll = select.epoll()
    for link in links:
        poll.register(link, select.EPOLLIN)
    while not should_stop():
        wait = max(0.0, waiting[0][0] - time.monotonic()) if waiting else _POLL_SECONDS
        for link, _ in poll.poll(min(wait, _POLL_SECONDS)):
            for delay, destination, packet in route(link):
                heapq.heappush(waiting, (time.monotonic() + delay, next(numbers), destination, packet))
        while waiting and waiting[0][0] <= time.monotonic():
            _, _, destination, packet = heapq.heappop(waiting)
            with suppress(OSError):  # As on a real network, a slow or absent receiver loses packets.
                os.write(destination, packet)
