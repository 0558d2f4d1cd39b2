"""A network namespace whose only link is a TUN device: a program holds the other end, and decides what becomes of each IP packet.

TCP above is the kernel's own. Used for slow links in benchmarks and for bad ones in tests.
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
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
MAX_PACKET_BYTES = 65_535
_LONGEST_WAIT = 0.05
"""Seconds after which a carrier looks whether it is over."""
Route = Callable[[int], Iterable[tuple[float, int, bytes]]]
"""A link that wants to send → how late, on which link, and what arrives."""
_libc = ctypes.CDLL(None, use_errno=True)


def leave_network() -> None:
    """This thread gets a network namespace of its own, without any link.

    Raises OSError: it needs CAP_SYS_ADMIN.
    """
    if _libc.unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "unshare of the network: only root can")


def enter_network(namespace: str) -> None:
    """This process, which has one thread, moves into the namespace that this file stands for."""
    fd = os.open(namespace, os.O_RDONLY)
    if _libc.setns(fd, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")
    os.close(fd)


def create_tun(name: str, address: str, mtu: int) -> int:
    """This namespace gets a link with this address (/24); returns the other end of it, which does not block."""
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI))
    for words in ("link set lo up", f"link set {name} mtu {mtu} up", f"addr add {address}/24 dev {name}"):
        subprocess.run(["ip", *words.split()], check=True)
    return tun


def read_packets(link: int, places: int) -> Iterator[tuple[int, bytes]]:
    """What wants to leave now, and for which place: that of address x.x.x.1 is 0. The kernel sends other things, too, to nobody here."""
    while True:
        try:
            packet = os.read(link, MAX_PACKET_BYTES)
        except BlockingIOError:
            return
        receiver = packet[19] - 1  # the last byte of an IPv4 destination
        if packet[0] >> 4 == 4 and 0 <= receiver < places:
            yield receiver, packet


def forward_packets(links: Sequence[int], route: Route, over: Callable[[], bool]) -> None:
    """Between these links, until it is over."""
    waiting: list[tuple[float, int, int, bytes]] = []
    numbers, poll = count(), select.epoll()
    for link in links:
        poll.register(link, select.EPOLLIN)
    while not over():
        wait = max(0.0, waiting[0][0] - time.monotonic()) if waiting else _LONGEST_WAIT
        for link, _ in poll.poll(min(wait, _LONGEST_WAIT)):
            for delay, to, packet in route(link):
                heapq.heappush(waiting, (time.monotonic() + delay, next(numbers), to, packet))
        while waiting and waiting[0][0] <= time.monotonic():
            _, _, to, packet = heapq.heappop(waiting)
            with suppress(OSError):  # a receiver that is slow, or gone, loses packets, as it would anywhere
                os.write(to, packet)
