from dev.cluster import addresses, network
from dev.cluster.addresses import NodeNet

NODE = NodeNet(2)


def _text(commands):
    return [" ".join(argv) for argv in commands]


def test_partition_and_heal_toggle_one_link():
    (partitioned,) = _text(network.partition_commands(NODE))
    assert partitioned.endswith("ip link set node-2 down")
    healed = _text(network.heal_commands(NODE))
    assert healed[0].endswith("ip link set node-2 up")
    # The kernel drops the routes of a link that goes down.
    assert healed[1].endswith(f"ip route replace {NODE.pods} via {NODE.address}")


def test_default_route_is_blackhole():
    for commands in (network.hub_commands("/a cache"), network.node_commands(NODE)):
        assert any(text.endswith("ip route add blackhole default") for text in _text(commands))


def test_only_hub_link_touches_host():
    on_host = [text for text in _text(network.hub_commands("/a cache")) if not text.startswith("nsenter")]
    assert all(
        addresses.HOST_LINK in text or addresses.CONTROL_PLANE in text or "netns add" in text for text in on_host
    )
    on_host = [text for text in _text(network.node_commands(NODE)) if not text.startswith("nsenter")]
    assert on_host == [f"ip netns add {NODE.namespace}"]


def test_namespaces_are_entered_with_nsenter():
    assert network.inside("x")[0] == "nsenter"
