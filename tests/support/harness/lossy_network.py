"""All that goes between a pod of the local cluster and its node takes a way that is long and loses packets.

`tc netem` does that where the kernel has it; many have not. So a TUN device in the pod and one on its node take the place of the
cable between them, and a thread carries whole IP packets from one to the other. Addresses, Services and open connections stay.
"""

from __future__ import annotations

import os
import random
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

from dev.tun import MAX_PACKET_BYTES, create_tun, enter_network, forward_packets

NAME, MTU = "far0", 1500
TABLE = 79
"""Of routes, asked before the usual ones."""


def network_of(pod_uid: str) -> str:
    """The namespace that a pod's containers share."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if pod_uid in (process / "cgroup").read_text():
                return str(process / "ns" / "net")
        except OSError:
            continue  # it ended while we looked
    raise AssertionError(f"pod {pod_uid} has no process on this machine")


class Detour:
    """From the beginning to `close`."""

    def __init__(self, pod: str, node: str, address: str, delay: float, loss: float) -> None:
        """Two namespaces, as files, and the pod's address. `delay` (seconds) and `loss` (a share) are for each way."""
        self._delay, self._loss, self._chance = delay, loss, random.Random(5)
        self.carried = self.lost = 0
        self._rules = ((pod, f"pref {TABLE}"), (node, f"pref {TABLE} to {address}"))
        ends = [_plugged(pod, "10.79.0.1"), _plugged(node, "10.79.1.1")]
        self._other = {ends[0]: ends[1], ends[1]: ends[0]}
        self._over = threading.Event()
        self._carrier = threading.Thread(
            target=forward_packets, args=(tuple(self._other), self._route, self._over.is_set), daemon=True
        )
        self._carrier.start()
        _inside(pod, f"ip route add default dev {NAME} src {address} table {TABLE}")
        _inside(node, f"ip route add {address} dev {NAME} table {TABLE}")
        for namespace, rule in self._rules:
            _inside(namespace, f"ip rule add {rule} lookup {TABLE}")

    def close(self) -> None:
        """As it was before."""
        for namespace, rule in self._rules:
            _inside(namespace, f"ip rule del {rule} lookup {TABLE}")
        self._over.set()
        self._carrier.join()
        for end in self._other:
            os.close(end)

    def _route(self, end: int) -> Iterator[tuple[float, int, bytes]]:
        packet = os.read(end, MAX_PACKET_BYTES)
        if self._chance.random() < self._loss:
            self.lost += 1
        else:
            self.carried += 1
            yield self._delay, self._other[end], packet


def _plugged(namespace: str, address: str) -> int:
    """In a thread that ends: a thread can be in a namespace of its own."""
    made: list[int] = []

    def plug() -> None:
        enter_network(namespace)
        made.append(create_tun(NAME, address, MTU))

    thread = threading.Thread(target=plug)
    thread.start()
    thread.join()
    return made[0]


def _inside(namespace: str, command: str) -> str:
    words = ["nsenter", f"--net={namespace}", *command.split()]
    return subprocess.run(words, check=True, capture_output=True, text=True).stdout
