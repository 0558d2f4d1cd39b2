"""Translates NetworkPolicies into the iptables rules of one node, for `firewall`. Does no I/O.

All traffic of a pod is routed through its node, except that from the node itself, which policies never block. The rules
are in the mangle table, which sees Service addresses already translated and in which kube-proxy accepts nothing.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from dev.cluster import addresses
from dev.cluster.api import Object

Labels = Mapping[str, str]
_DIRECTIONS = ("Ingress", "Egress")
_ANYWHERE = "0.0.0.0/0"


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A pod that has its own address. `ports` maps the name and protocol of a container port to its number."""

    namespace: str
    node: str
    address: str
    labels: Labels
    ports: Mapping[tuple[str, str], int]


def parse_endpoint(pod: Object) -> Endpoint | None:
    """Return the pod's endpoint, or None if it has ended, uses the host's network or is simulated."""
    status = pod.get("status", {})
    spec = pod["spec"]
    metadata = pod["metadata"]
    address = status.get("podIP")
    if not address or status.get("phase") in ("Succeeded", "Failed"):
        return None
    if ipaddress.ip_address(address) not in ipaddress.ip_network(addresses.PODS):
        return None
    ports = [port for container in spec["containers"] for port in container.get("ports", ()) if "name" in port]
    named = {(port["name"], port.get("protocol", "TCP")): port["containerPort"] for port in ports}
    return Endpoint(metadata["namespace"], spec["nodeName"], address, metadata.get("labels", {}), named)


def render_rules(
    node: str, policies: Sequence[Object], pods: Sequence[Endpoint], namespaces: Mapping[str, Labels]
) -> str:
    """Return the input of `iptables-restore --noflush`, which replaces the node's previous rules atomically."""
    lines = ["*mangle", *(f":POLICY-{direction} - [0:0]" for direction in _DIRECTIONS), "-F FORWARD"]
    lines.append("-A FORWARD -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT")
    for direction in _DIRECTIONS:
        chain = f"POLICY-{direction}"
        own_end = "-d" if direction == "Ingress" else "-s"
        lines.append(f"-A FORWARD -j {chain}")
        for pod in (pod for pod in pods if pod.node == node):
            specs = [policy["spec"] for policy in policies if _is_isolated_by(policy, pod, direction)]
            for rule in (rule for spec in specs for rule in spec.get(direction.lower(), ())):
                matches = _list_matches(rule, direction, pod, pods, namespaces)
                lines += [f"-A {chain} {own_end} {pod.address} {match} -j RETURN" for match in matches]
            if specs:
                lines.append(f"-A {chain} {own_end} {pod.address} -j DROP")
    return "\n".join([*lines, "COMMIT", ""])


def _is_isolated_by(policy: Object, pod: Endpoint, direction: str) -> bool:
    spec = policy["spec"]
    is_selected = policy["metadata"]["namespace"] == pod.namespace and _is_selected(
        spec.get("podSelector", {}), pod.labels
    )
    return is_selected and direction in spec["policyTypes"]


def _list_matches(
    rule: Object, direction: str, pod: Endpoint, pods: Sequence[Endpoint], namespaces: Mapping[str, Labels]
) -> Iterator[str]:
    """Yield the iptables matches for the peers and ports that one rule allows."""
    is_ingress = direction == "Ingress"
    for peer in rule.get("from" if is_ingress else "to") or [{"ipBlock": {"cidr": _ANYWHERE}}]:
        for network, other in _list_peers(peer, pod.namespace, pods, namespaces):
            for port in _list_ports(rule.get("ports", ()), pod if is_ingress else other):
                yield f"{'-s' if is_ingress else '-d'} {network} {port}".strip()


def _list_peers(
    peer: Object, namespace: str, pods: Sequence[Endpoint], namespaces: Mapping[str, Labels]
) -> Iterator[tuple[str, Endpoint | None]]:
    if (block := peer.get("ipBlock")) is not None:
        yield from ((network, None) for network in _list_networks(block))
        return
    for pod in pods:
        if "namespaceSelector" in peer:
            is_in_scope = _is_selected(peer["namespaceSelector"], namespaces.get(pod.namespace, {}))
        else:
            is_in_scope = pod.namespace == namespace
        if is_in_scope and _is_selected(peer.get("podSelector", {}), pod.labels):
            yield pod.address, pod


def _list_networks(block: Object) -> list[str]:
    """Return the parts of an IP block that remain without its exceptions. The cluster has no IPv6."""
    if ":" in block["cidr"]:
        return []
    networks = [ipaddress.IPv4Network(block["cidr"], strict=False)]
    for hole in (ipaddress.IPv4Network(cidr, strict=False) for cidr in block.get("except", ())):
        remaining = (network for network in networks if not network.subnet_of(hole))
        networks = [part for n in remaining for part in (n.address_exclude(hole) if hole.subnet_of(n) else (n,))]
    return [str(network) for network in networks]


def _list_ports(ports: Sequence[Object], destination: Endpoint | None) -> Iterator[str]:
    if not ports:
        yield ""
    for entry in ports:
        protocol = entry.get("protocol", "TCP")
        port = entry.get("port")
        if port is None:
            yield f"-p {protocol.lower()}"
        elif isinstance(port, int):
            yield f"-p {protocol.lower()} --dport {port}:{entry.get('endPort', port)}"
        elif destination is not None and (port, protocol) in destination.ports:
            yield f"-p {protocol.lower()} --dport {destination.ports[port, protocol]}"


def _is_selected(selector: Object, labels: Labels) -> bool:
    def is_met(expression: Object) -> bool:
        key = expression["key"]
        operator = expression["operator"]
        is_found = labels.get(key) in expression["values"] if operator in ("In", "NotIn") else key in labels
        return is_found == (operator in ("In", "Exists"))

    has_labels = selector.get("matchLabels", {}).items() <= labels.items()
    return bool(has_labels) and all(map(is_met, selector.get("matchExpressions", ())))
