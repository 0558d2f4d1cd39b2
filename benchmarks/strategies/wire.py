"""A slow network on one machine: each rank in a network namespace of its own, joined by links with a rate and a delay.

The rate is the kernel's (`tc … tbf` on the way out of each namespace). The delay is `tc netem`'s in most descriptions, but not
every kernel has it, so whole IP packets wait here: each namespace's link is a TUN device, and one process reads what comes
out of each, keeps it for the delay, and puts it into its receiver's. TCP above is the kernel's own, and sees packets of a network
that is slow and far: it is no relay of byte streams. Namespaces and links end with the processes that hold them.
"""

from __future__ import annotations

import os
import socket
import statistics
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle
from typing import Any

from dev.tun import create_tun, forward_packets, leave_network, read_packets

MEGABITS, DELAY = 100, 0.020
"""Of each rank's link; the delay is one way."""
MTU = 9000
"""Jumbo frames: at 1,500 bytes the packets of four ranks would take most of a core to carry."""
QUEUE = 1_500_000
"""Bytes that wait for the link, at most: netem's 1,000 packets of 1,500."""
BURST = 32_000
"""Bytes that may leave at once: a few packets."""
NAME = "far0"
PORT, PINGS = 7, 20


def address(rank: int) -> str:
    """Of a rank on the wire."""
    return f"10.77.0.{rank + 1}"


def plug_in(rank: int, wire: Connection) -> None:
    """Put this process into a namespace with nothing but this link, and give the other end to who carries packets."""
    leave_network()
    link = create_tun(NAME, address(rank), MTU)
    for words in (
        f"ip link set {NAME} txqueuelen 1000",
        f"tc qdisc replace dev {NAME} root tbf rate {MEGABITS}mbit burst {BURST} limit {QUEUE}",
    ):
        subprocess.run(words.split(), check=True)
    send_handle(wire, link, None)
    os.close(link)


def carry(ends: list[Connection]) -> None:
    """Take packets from each link, and bring them to their receiver after the delay. Never returns."""
    links = [recv_handle(end) for end in ends]

    def route(link: int) -> Iterator[tuple[float, int, bytes]]:
        for receiver, packet in read_packets(link, len(links)):
            yield DELAY, links[receiver], packet

    forward_packets(links, route, over=lambda: False)


def round_trip(context: Any) -> float:
    """Milliseconds there and back between two ranks, as a packet sees it: what the wire is, not what it should be."""
    pairs = [context.Pipe() for _ in range(2)]
    told: Any = context.Queue()
    carrier = context.Process(target=carry, args=([mine for mine, _ in pairs],))
    ranks = [context.Process(target=_ping, args=(r, other, told)) for r, (_, other) in enumerate(pairs)]
    for process in (carrier, *ranks):
        process.start()
    try:
        return float(told.get(timeout=60))
    finally:
        for process in (carrier, *ranks):
            process.kill()


def _ping(rank: int, wire: Connection, told: Any) -> None:
    """One byte there and back, over UDP; a median of some."""
    plug_in(rank, wire)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as box:
        box.bind((address(rank), PORT))
        if rank:
            while True:
                said, giver = box.recvfrom(1)
                box.sendto(said, giver)
        box.settimeout(1)
        times: list[float] = []
        while len(times) < PINGS:
            began = time.monotonic()
            box.sendto(b"?", (address(1), PORT))
            with suppress(TimeoutError):  # the other one may not be plugged in yet
                box.recv(1)
                times.append(1000 * (time.monotonic() - began))
        told.put(statistics.median(times))
