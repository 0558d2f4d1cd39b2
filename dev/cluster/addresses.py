"""The IP addresses of the local cluster, computed from the node number.

All addresses are in 198.18.0.0/15, which is reserved for benchmarks, so they conflict with no real network and cannot
be routed off the machine. The control plane's namespace is the hub. Each node has its own veth link to it, so taking
one link down partitions exactly that node.
"""

from __future__ import annotations

from dataclasses import dataclass

CLUSTER_CIDR = "198.18.0.0/15"
SERVICES = "198.18.64.0/18"
API_SERVICE = "198.18.64.1"
DNS_SERVICE = "198.18.64.10"
PODS = "198.19.0.0/16"

HOST = "198.18.0.1"
CONTROL_PLANE = "198.18.0.2"
API_PORT = 6443
API = f"https://{CONTROL_PLANE}:{API_PORT}"

CONTROL_PLANE_NAMESPACE = "disttrain"
HOST_LINK = "disttrain-host"

# The node links use 198.18.1.0/30 to 198.18.63.0/30. Service addresses start at 198.18.64.0.
MAX_NODES = 63


@dataclass(frozen=True, slots=True)
class NodeNet:
    """The network of one node. Nodes are numbered from 1."""

    number: int

    def __post_init__(self) -> None:
        if not 1 <= self.number <= MAX_NODES:
            raise ValueError(f"nodes are numbered 1 to {MAX_NODES}, not {self.number}")

    @property
    def name(self) -> str:
        """The Kubernetes name of the node."""
        return f"node-{self.number}"

    @property
    def namespace(self) -> str:
        """The network namespace."""
        return f"{CONTROL_PLANE_NAMESPACE}-{self.name}"

    @property
    def link(self) -> str:
        """The name of the veth interface in the hub. The node's end is eth0."""
        return self.name

    @property
    def hub_address(self) -> str:
        """The address of the hub's end of the link."""
        return f"198.18.{self.number}.1"

    @property
    def address(self) -> str:
        """The node's address."""
        return f"198.18.{self.number}.2"

    @property
    def pods(self) -> str:
        """The node's pod CIDR."""
        return f"198.19.{self.number}.0/24"


def node_number(name: str) -> int:
    """Return the number in a node name such as `node-2`. Raises ValueError for other names."""
    prefix, _, number = name.rpartition("-")
    if prefix != "node" or not number.isdigit():
        raise ValueError(f"no such node: {name} (nodes are called node-1, node-2, …)")
    return NodeNet(int(number)).number
