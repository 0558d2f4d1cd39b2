import socket
import subprocess
import sys

import pytest

from dev import ports
from dev.access import REPOSITORY
from disttrain_contract.topology import HOST_PORT_BLOCKS


def test_processes_get_different_ports():
    command = [sys.executable, "-c", "from dev.ports import allocate_ports; print(*allocate_ports(100))"]
    processes = [subprocess.Popen(command, cwd=REPOSITORY, stdout=subprocess.PIPE) for _ in range(3)]
    allocated = {int(port) for process in processes for port in process.communicate()[0].split()}
    assert len(allocated) == 300
    assert max(allocated) < HOST_PORT_BLOCKS.start


def test_port_in_use_is_skipped(monkeypatch):
    used, unused = ports.allocate_ports(2)
    monkeypatch.setattr(ports, "PORTS", [used, unused])
    with socket.create_server(("127.0.0.1", used)):
        assert ports.allocate_ports(2) == [unused, unused]
        with socket.create_server(("127.0.0.1", unused)), pytest.raises(RuntimeError, match="all in use"):
            ports.allocate_port()
