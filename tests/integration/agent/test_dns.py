"""Tests DNS failures with the real resolver and a fake name server."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from disttrain_contract.agent_protocol import AgentState
from support.harness.agent_process import AgentProcess, python, until
from support.harness.agent_server import HOST, Rig

ADDRESS = f"127.53.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
"""The name server's address. Resolvers always use port 53, so each test process needs its own."""
RIGHT_ADDRESS, WRONG_ADDRESS = "127.0.0.1", "127.0.0.99"
_NXDOMAIN, _SERVFAIL = 3, 2


class NameServer:
    """Answers every query with `response`: an address, an error code, or None for no answer."""

    def __init__(self) -> None:
        self.response: str | int | None = None
        self.query_count = 0
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((ADDRESS, 53))
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self) -> None:
        # The port stays bound while the thread is blocked in recvfrom. shutdown wakes it, although it raises ENOTCONN.
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._socket.close()

    def _serve(self) -> None:
        with suppress(OSError):
            while True:
                query, client = self._socket.recvfrom(512)
                if not query:
                    return
                self.query_count += 1
                if self.response is not None:
                    self._socket.sendto(_answer(query, self.response), client)


def _answer(query: bytes, response: str | int) -> bytes:
    """Build the response to a query for one name. There are no IPv6 records."""
    end = query.index(b"\0", 12) + 5
    query_type = query[end - 4 : end - 2]
    has_record = isinstance(response, str) and query_type == b"\0\1"
    head = (
        query[:2]
        + bytes([0x81, 0x80 | (response if isinstance(response, int) else 0)])
        + b"\0\1\0"
        + bytes([has_record])
        + bytes(4)
    )
    record = b"\xc0\x0c\0\1\0\1" + bytes(4) + b"\0\4" + socket.inet_aton(str(response)) if has_record else b""
    return head + query[12:end] + record


@pytest.fixture
def name_server(tmp_path: Path) -> Iterator[NameServer]:
    (tmp_path / "resolv.conf").write_text(f"nameserver {ADDRESS}\noptions timeout:1 attempts:1\n")
    can_unshare = subprocess.run(["unshare", "-m", "true"], capture_output=True, check=False).returncode == 0
    if os.geteuid() or not can_unshare:
        pytest.skip("a private resolver requires root and mount namespaces")
    server = NameServer()
    yield server
    server.close()


def use_test_resolver(folder: Path) -> tuple[str, ...]:
    return "unshare", "-m", "sh", "-c", f'mount --bind {folder}/resolv.conf /etc/resolv.conf && exec "$@"', "sh"


RENDEZVOUS = """
import socket, torch.distributed as dist
from disttrain_runtime.distributed.reverse_lookups import disable_reverse_lookups

def create_store():
    dist.TCPStore("127.0.0.9", 0, is_master=True, wait_for_workers=False).add("here", 1)

for act in (create_store, disable_reverse_lookups, create_store, lambda: socket.getnameinfo(("127.0.0.9", 1), 0)):
    act()
    input("done\\n")
"""


@pytest.mark.torch
def test_store_makes_no_reverse_lookups(name_server: NameServer, tmp_path: Path) -> None:
    """By default, torch looks up every address. The program's own lookups must keep working."""
    name_server.response, queried = _NXDOMAIN, []
    command, pipe = [*use_test_resolver(tmp_path), sys.executable, "-c", RENDEZVOUS], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True) as rank:
        assert rank.stdout is not None
        for line in rank.stdout:
            assert line == "done\n", "no warning is printed"
            queried.append(name_server.query_count > 0)
            name_server.query_count = 0
            print(file=rank.stdin, flush=True)
    assert queried == [True, False, False, True]


async def test_agent_retries_failed_lookups(
    rig: Rig, name_server: NameServer, connected_agent: Callable[..., AgentProcess], tmp_path: Path
) -> None:
    """The name server first does not answer, then fails, then denies the name, then returns a wrong address."""
    agent = connected_agent(python("import time; time.sleep(100)")).configure(operator_url=f"wss://{HOST}:{rig.port}")
    agent.start(wrap=use_test_resolver(tmp_path))
    for response, expected in (
        (None, "Temporary failure in name resolution"),
        (_SERVFAIL, "Temporary failure in name resolution"),
        (_NXDOMAIN, "Name or service not known"),
        (WRONG_ADDRESS, f"Connect call failed ('{WRONG_ADDRESS}'"),
    ):
        name_server.response, query_count = response, name_server.query_count
        await until(lambda query_count=query_count: name_server.query_count > query_count, "a question")  # type: ignore[misc]
        await until(lambda expected=expected: expected in agent.output, expected)  # type: ignore[misc]
    assert rig.hub.connected == 0
    name_server.response = RIGHT_ADDRESS
    await rig.until(lambda: (r := rig.view("a").report) is not None and r.state is AgentState.IDLE)
