"""Tests the operator's and the agent's sockets in network namespaces with and without IPv6."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, socket, sys
from disttrain_operator.agent_server import AgentHub, AgentServer
from disttrain_operator.telemetry.health import HealthServer
from disttrain_operator.telemetry.metrics import Metrics
from disttrain_operator.process import ALL_INTERFACES
from disttrain_runtime.agent.launching.host_network import build_interface_env, reserve_port_block
from disttrain_runtime.agent.reporting.operator_client import open_socket

async def main():
    await HealthServer(Metrics(), {}, {}).start(ALL_INTERFACES, 8080)
    server = AgentServer(AgentHub(authenticate=None, is_leader=lambda: True, on_change=print), None)
    await server.start(ALL_INTERFACES, 8443)
    for host in sys.argv[1:]:
        for port in (8080, 8443):
            reader, writer = await asyncio.open_connection(sock=await open_socket(f"ws://{host}:{port}"))
            writer.write(b"GET / HTTP/1.1\\r\\nHost: operator\\r\\n\\r\\n")
            assert b" 404 " in await reader.readline()
        address = host.strip("[]")
        assert build_interface_env(address) == {"GLOO_SOCKET_IFNAME": "lo"}
        with socket.create_server((address, 20001), family=socket.AF_INET6 if ":" in host else socket.AF_INET):
            assert {reserve_port_block(range(20000, 22000, 1000)).getsockname()[1] for _ in range(20)} == {21000}

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("setup", "hosts"),
    [
        pytest.param("echo 1 > /proc/sys/net/ipv6/bindv6only", ["127.0.0.1", "[::1]"], id="both"),
        pytest.param("ip -4 address flush dev lo", ["[::1]"], id="ipv6"),
        pytest.param("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6", ["127.0.0.1"], id="ipv4"),
    ],
)
def test_sockets_use_available_families(setup: str, hosts: list[str]) -> None:
    prefix = ["unshare", "--map-root-user", "--net", "sh", "-ec", f'ip link set lo up; {setup}; exec "$@"', "sh"]
    if subprocess.run([*prefix, "true"], check=False).returncode:
        pytest.skip("needs network namespaces and a kernel with IPv6")
    subprocess.run([*prefix, sys.executable, "-c", PROGRAM, *hosts], check=True, timeout=100)
