"""Emulate a slow network on one machine, with each rank in its own network namespace.

The kernel limits the rate (`tc tbf` on each namespace's egress). Not every kernel has `tc netem`, so the delay is added
in user space: each link is a TUN device, and one process holds every IP packet for the delay before delivering it. The
ranks use the kernel's real TCP. Namespaces and links disappear with their processes.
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
"""The rate of each rank's link, and the one-way delay in seconds."""
MTU = 9000
"""With 1,500-byte packets, forwarding for four ranks would take most of a core."""
QUEUE = 1_500_000
"""Queue limit in bytes, equal to netem's default of 1,000 packets of 1,500 bytes."""
BURST = 32_000
"""Token bucket size in bytes, a few packets."""
NAME = "far0"
PORT = 7
PINGS = 20


def address(rank: int) -> str:
    """Return the IP address of a rank."""
    return f"10.77.0.{rank + 1}"


def attach_rank(rank: int, pipe: Connection) -> None:
    """Move this process into a namespace with one link, and send the link's descriptor to the forwarder."""
    leave_network()
    link = create_tun(NAME, address(rank), MTU)
    for command in (
        f"ip link set {NAME} txqueuelen 1000",
        f"tc qdisc replace dev {NAME} root tbf rate {MEGABITS}mbit burst {BURST} limit {QUEUE}",
    ):
        subprocess.run(command.split(), check=True)
    send_handle(pipe, link, None)
    os.close(link)


def forward_with_delay(ends: list[Connection]) -> None:
    """Deliver packets between the links after the delay. Never returns."""
    links = [recv_handle(end) for end in ends]

    def route(link: int) -> Iterator[tuple[float, int, bytes]]:
        for receiver, packet in read_packets(link, len(links)):
            yield DELAY, links[receiver], packet

    forward_packets(links, route, should_stop=lambda: False)


def round_trip(context: Any) -> float:
    """Measure the round-trip time between two ranks in milliseconds."""
    pairs = [context.Pipe() for _ in range(2)]
    results: Any = context.Queue()
    forwarder = context.Process(target=forward_with_delay, args=([forwarder_end for forwarder_end, _ in pairs],))
    ranks = [context.Process(target=_ping, args=(r, rank_end, results)) for r, (_, rank_end) in enumerate(pairs)]
    for process in (forwarder, *ranks):
        process.start()
    try:
        return float(results.get(timeout=60))
    finally:
        for process in (forwarder, *ranks):
            process.kill()


def _ping(rank: int, pipe: Connection, results: Any) -> None:
    """Echo UDP packets on rank 1, and report the median round-trip time on rank 0."""
    attach_rank(rank, pipe)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind((address(rank), PORT))
        if rank:
            while True:
                payload, sender = udp.recvfrom(1)
                udp.sendto(payload, sender)
        udp.settimeout(1)
        times: list[float] = []
        while len(times) < PINGS:
            start = time.monotonic()
            udp.sendto(b"?", (address(1), PORT))
            with suppress(TimeoutError):  # The peer may not be connected yet.
                udp.recv(1)
                times.append(1000 * (time.monotonic() - start))
        results.put(statistics.median(times))
