"""Creates the cluster's network namespaces and veth links, and partitions nodes. See `addresses` for the layout."""

from __future__ import annotations

from pathlib import Path

from dev.cluster import addresses
from dev.cluster.addresses import NodeNet
from dev.cluster.command import run, succeeds

NAMESPACES = Path("/var/run/netns")
ALIAS = Path("/sys/class/net") / addresses.HOST_LINK / "ifalias"


def inside(namespace: str) -> list[str]:
    """Return the command prefix that runs a program in a network namespace.

    `ip netns exec` is not used because it also mounts a fresh /sys, which hides the cgroups from the kubelet.
    """
    return ["nsenter", f"--net={NAMESPACES / namespace}"]


def hub_commands(owner: str) -> list[list[str]]:
    """Return the commands that create the hub. The link to the host carries `owner` as its alias."""
    hub = addresses.CONTROL_PLANE_NAMESPACE
    return [
        ["ip", "netns", "add", hub],
        ["ip", "link", "add", addresses.HOST_LINK, "type", "veth", "peer", "name", "host", "netns", hub],
        ["ip", "link", "set", addresses.HOST_LINK, "alias", owner],
        ["ip", "address", "add", f"{addresses.HOST}/30", "dev", addresses.HOST_LINK],
        ["ip", "link", "set", addresses.HOST_LINK, "up"],
        ["ip", "route", "replace", addresses.CLUSTER_CIDR, "via", addresses.CONTROL_PLANE],
        *_in_namespace(hub, ["ip", "link", "set", "lo", "up"]),
        *_in_namespace(hub, ["ip", "address", "add", f"{addresses.CONTROL_PLANE}/30", "dev", "host"]),
        *_in_namespace(hub, ["ip", "link", "set", "host", "up"]),
        *_in_namespace(hub, ["ip", "route", "add", "blackhole", "default"]),
        *_in_namespace(hub, ["sysctl", "-qw", "net.ipv4.ip_forward=1"]),
    ]


def node_commands(net: NodeNet) -> list[list[str]]:
    """Return the commands that create a node's namespace and its link to the hub."""
    hub = addresses.CONTROL_PLANE_NAMESPACE
    return [
        ["ip", "netns", "add", net.namespace],
        *_in_namespace(
            hub, ["ip", "link", "add", net.link, "type", "veth", "peer", "name", "eth0", "netns", net.namespace]
        ),
        *_in_namespace(hub, ["ip", "address", "add", f"{net.hub_address}/30", "dev", net.link]),
        *_in_namespace(net.namespace, ["ip", "link", "set", "lo", "up"]),
        *_in_namespace(net.namespace, ["ip", "address", "add", f"{net.address}/30", "dev", "eth0"]),
        *_in_namespace(net.namespace, ["ip", "link", "set", "eth0", "up"]),
        *_in_namespace(net.namespace, ["ip", "route", "add", "blackhole", "default"]),
        *_in_namespace(net.namespace, ["ip", "route", "add", addresses.CLUSTER_CIDR, "via", net.hub_address]),
        *_in_namespace(net.namespace, ["sysctl", "-qw", "net.ipv4.ip_forward=1"]),
        *heal_commands(net),
    ]


def partition_commands(net: NodeNet) -> list[list[str]]:
    """Return the commands that take a node's link down, so that its traffic is silently dropped."""
    return _in_namespace(addresses.CONTROL_PLANE_NAMESPACE, ["ip", "link", "set", net.link, "down"])


def heal_commands(net: NodeNet) -> list[list[str]]:
    """Return the commands that bring a node's link up and restore the route that the kernel dropped with it."""
    hub = addresses.CONTROL_PLANE_NAMESPACE
    return [
        *_in_namespace(hub, ["ip", "link", "set", net.link, "up"]),
        *_in_namespace(hub, ["ip", "route", "replace", net.pods, "via", net.address]),
    ]


def ensure_hub(owner: str) -> None:
    """Create the hub unless it exists."""
    if not (NAMESPACES / addresses.CONTROL_PLANE_NAMESPACE).exists():
        _run_all(hub_commands(owner))


def owner() -> str | None:
    """Return the owner that was passed to `ensure_hub`, or None if there is no hub."""
    return (ALIAS.read_text().strip() or None) if ALIAS.exists() else None


def list_pids() -> list[int]:
    """Return the PIDs in the hub's and the nodes' namespaces, not including those of pods."""
    return [int(pid) for name in list_namespaces() for pid in run(["ip", "netns", "pids", name]).split()]


def ensure_node(net: NodeNet) -> None:
    """Create the node's network, or heal it if it exists."""
    _run_all(heal_commands(net) if (NAMESPACES / net.namespace).exists() else node_commands(net))


def partition(net: NodeNet) -> None:
    """Disconnect the node."""
    _run_all(partition_commands(net))


def heal(net: NodeNet) -> None:
    """Reconnect the node."""
    _run_all(heal_commands(net))


def is_partitioned(net: NodeNet) -> bool:
    """Return whether the node's link is down."""
    output = run([*inside(addresses.CONTROL_PLANE_NAMESPACE), "ip", "link", "show", net.link], check=False)
    return "state DOWN" in output


def list_namespaces() -> list[str]:
    """Return the names of the cluster's existing namespaces."""
    hub = addresses.CONTROL_PLANE_NAMESPACE
    names = (entry.name for entry in NAMESPACES.glob(f"{hub}*")) if NAMESPACES.is_dir() else iter(())
    return sorted(name for name in names if name == hub or name.startswith(f"{hub}-node-"))


def remove_all() -> None:
    """Remove the cluster's namespaces and the link to the host, if they exist."""
    if succeeds(["ip", "link", "show", addresses.HOST_LINK]):
        run(["ip", "link", "delete", addresses.HOST_LINK])
    for name in list_namespaces():
        run(["ip", "netns", "delete", name])


def remove_node(net: NodeNet) -> None:
    """Remove the node's namespace, which also removes its link."""
    if (NAMESPACES / net.namespace).exists():
        run(["ip", "netns", "delete", net.namespace])


def _in_namespace(namespace: str, argv: list[str]) -> list[list[str]]:
    return [[*inside(namespace), *argv]]


def _run_all(commands: list[list[str]]) -> None:
    for argv in commands:
        run(argv)
