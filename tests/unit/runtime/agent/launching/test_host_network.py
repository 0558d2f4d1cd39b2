"""Tests the ports and the interface of an agent that shares the node's network."""

from __future__ import annotations

import socket

import pytest

from disttrain_contract.topology import HOST_PORT_BLOCKS, PORT_SPAN, master_port
from disttrain_runtime.agent.launching.host_network import build_interface_env, reserve_port_block


def test_agents_reserve_different_blocks() -> None:
    with reserve_port_block() as first, reserve_port_block() as second:
        blocks = [lock.getsockname()[1] for lock in (first, second)]
        ports = [{master_port(incarnation, block) for incarnation in range(300)} for block in blocks]
        assert ports[0].isdisjoint(ports[1]) and set(blocks).isdisjoint(ports[0] | ports[1])
        with pytest.raises(OSError, match="free ports"):
            reserve_port_block(range(blocks[0], blocks[0] + PORT_SPAN, PORT_SPAN))


def test_block_with_a_port_in_use_is_skipped() -> None:
    with reserve_port_block() as lock:
        block = lock.getsockname()[1]
    with socket.create_server(("127.0.0.1", block + 7)), pytest.raises(OSError, match="free ports"):
        reserve_port_block(range(block, block + PORT_SPAN, PORT_SPAN))


def test_reported_block_outside_the_range_is_ignored() -> None:
    assert master_port(1, 22) == master_port(1, HOST_PORT_BLOCKS.start + 1) == master_port(1)


def test_interface_is_found_by_address() -> None:
    assert build_interface_env("127.0.0.1") == {"GLOO_SOCKET_IFNAME": "lo"}
    assert build_interface_env("2001:db8::1") == {}
