import ipaddress

import pytest

from dev.cluster import addresses
from dev.cluster.addresses import MAX_NODES, NodeNet, node_number


def test_addresses_are_in_reserved_range():
    reserved = ipaddress.ip_network(addresses.CLUSTER_CIDR)
    for number in (1, MAX_NODES):
        net = NodeNet(number)
        assert ipaddress.ip_address(net.address) in reserved
        assert ipaddress.ip_network(net.pods).subnet_of(reserved)
    assert ipaddress.ip_network(addresses.SERVICES).subnet_of(reserved)
    assert ipaddress.ip_network(addresses.PODS).subnet_of(reserved)


def test_networks_do_not_overlap():
    networks = [ipaddress.ip_network(f"{addresses.HOST}/30", strict=False), ipaddress.ip_network(addresses.SERVICES)]
    for number in range(1, MAX_NODES + 1):
        net = NodeNet(number)
        networks += [ipaddress.ip_network(f"{net.address}/30", strict=False), ipaddress.ip_network(net.pods)]
    networks.sort()
    assert not any(left.overlaps(right) for left, right in zip(networks, networks[1:], strict=False))


def test_dns_and_api_are_in_service_range():
    services = ipaddress.ip_network(addresses.SERVICES)
    assert ipaddress.ip_address(addresses.DNS_SERVICE) in services
    assert ipaddress.ip_address(addresses.API_SERVICE) == services[1]


def test_interface_names_fit_kernel_limit():
    assert len(NodeNet(MAX_NODES).link) <= 15
    assert len(addresses.HOST_LINK) <= 15


@pytest.mark.parametrize("name", ["node", "node-", "node-0", "node-64", "worker-1", "node-x"])
def test_invalid_node_name_is_refused(name):
    with pytest.raises(ValueError, match="node"):
        node_number(name)


def test_node_name_round_trips():
    assert NodeNet(node_number("node-2")).name == "node-2"
