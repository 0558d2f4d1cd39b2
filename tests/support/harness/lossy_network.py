"""Adds delay and packet loss to all traffic between a pod of the local cluster and its node.

Many kernels lack `tc netem`. Instead, the traffic is routed through a TUN device in the pod and another on the node,
and a thread forwards the IP packets between them. Addresses, Services and open connections are unaffected.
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
"""The number of the routing table, and the priority that puts it before the main table."""


def find_network_namespace(pod_uid: str) -> str:
    """Return the path of a pod's network namespace."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if pod_uid in (process / "cgroup").read_text():
                return str(process / "ns" / "net")
        except OSError:
            continue  # The process has exited.
    raise AssertionError(f"pod {pod_uid} has no process on this machine")


class LossyLink:
    """A slow and lossy link, which is active from construction until `close`.

    Args:
        pod: The path of the pod's network namespace.
        node: The path of the node's network namespace.
        address: The pod's IP address.
        delay: The delay in each direction, in seconds.
        loss: The fraction of packets that is dropped in each direction.
    """

    def __init__(self, pod: str, node: str, address: str, delay: float, loss: float) -> None:
        self._delay, self._loss, self._rng = delay, loss, random.Random(5)
        self.forwarded = self.lost = 0
        self._rules = ((pod, f"pref {TABLE}"), (node, f"pref {TABLE} to {address}"))
        ends = [_create_tun_in(pod, "10.79.0.1"), _create_tun_in(node, "10.79.1.1")]
        self._peer = {ends[0]: ends[1], ends[1]: ends[0]}
        self._closed = threading.Event()
        self._forwarder = threading.Thread(
            target=forward_packets, args=(tuple(self._peer), self._route, self._closed.is_set), daemon=True
        )
        self._forwarder.start()
        _run_in(pod, f"ip route add default dev {NAME} src {address} table {TABLE}")
        _run_in(node, f"ip route add {address} dev {NAME} table {TABLE}")
        for namespace, rule in self._rules:
            _run_in(namespace, f"ip rule add {rule} lookup {TABLE}")

    def close(self) -> None:
        """Restore the original routes."""
        for namespace, rule in self._rules:
            _run_in(namespace, f"ip rule del {rule} lookup {TABLE}")
        self._closed.set()
        self._forwarder.join()
        for end in self._peer:
            os.close(end)

    def _route(self, end: int) -> Iterator[tuple[float, int, bytes]]:
        packet = os.read(end, MAX_PACKET_BYTES)
        if self._rng.random() < self._loss:
            self.lost += 1
        else:
            self.forwarded += 1
            yield self._delay, self._peer[end], packet


def _create_tun_in(namespace: str, address: str) -> int:
    """Create a TUN device in a network namespace. A temporary thread enters the namespace, so the caller need not."""
    descriptors: list[int] = []

    def create() -> None:
        enter_network(namespace)
        descriptors.append(create_tun(NAME, address, MTU))

    thread = threading.Thread(target=create)
    thread.start()
    thread.join()
    return descriptors[0]


def _run_in(namespace: str, command: str) -> str:
    argv = ["nsenter", f"--net={namespace}", *command.split()]
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout
