"""Names, looked up by a real resolver at a name server that fails, is slow, or lies."""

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
from tests.support.harness.agent_process import AgentProcess, python, until
from tests.support.harness.agent_server import HOST, Rig

from disttrain_contract.messages import AgentState

ADDRESS = f"127.53.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
"""Of the name server, on the port that resolvers ask. Stories that are told at the same time have one each."""
HERE, ELSEWHERE = "127.0.0.1", "127.0.0.99"
_NXDOMAIN, _SERVFAIL = 3, 2


class NameServer:
    """Gives whatever address is in `says`; a number is an error; None is no answer at all."""

    def __init__(self) -> None:
        self.says: str | int | None = None
        self.asked = 0
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((ADDRESS, 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        self._socket.close()

    def _serve(self) -> None:
        with suppress(OSError):
            while True:
                question, asker = self._socket.recvfrom(512)
                self.asked += 1
                if self.says is not None:
                    self._socket.sendto(_answer(question, self.says), asker)


def _answer(question: bytes, says: str | int) -> bytes:
    """To a question for one name; there is no IPv6."""
    end = question.index(b"\0", 12) + 5
    wanted = question[end - 4 : end - 2]
    found = isinstance(says, str) and wanted == b"\0\1"
    head = (
        question[:2]
        + bytes([0x81, 0x80 | (says if isinstance(says, int) else 0)])
        + b"\0\1\0"
        + bytes([found])
        + bytes(4)
    )
    record = b"\xc0\x0c\0\1\0\1" + bytes(4) + b"\0\4" + socket.inet_aton(str(says)) if found else b""
    return head + question[12:end] + record


@pytest.fixture
def names(tmp_path: Path) -> Iterator[NameServer]:
    (tmp_path / "resolv.conf").write_text(f"nameserver {ADDRESS}\noptions timeout:1 attempts:1\n")
    may = subprocess.run(["unshare", "-m", "true"], capture_output=True, check=False).returncode == 0
    if os.geteuid() or not may:
        pytest.skip("a resolver of its own needs more rights")
    server = NameServer()
    yield server
    server.close()


def with_own_resolver(folder: Path) -> tuple[str, ...]:
    return "unshare", "-m", "sh", "-c", f'mount --bind {folder}/resolv.conf /etc/resolv.conf && exec "$@"', "sh"


MEETING = """
import socket, torch.distributed as dist
from disttrain_runtime.system.reverse_lookups import end_reverse_lookups

def meet():
    dist.TCPStore("127.0.0.9", 0, is_master=True, wait_for_workers=False).add("here", 1)

for act in (meet, end_reverse_lookups, meet, lambda: socket.getnameinfo(("127.0.0.9", 1), 0)):
    act()
    input("done\\n")
"""


@pytest.mark.more
@pytest.mark.torch
def test_ranks_meet_without_a_question_to_the_name_server(names: NameServer, tmp_path: Path) -> None:
    """By itself torch asks for the name of every address; the task's own questions are still asked."""
    names.says, asks = _NXDOMAIN, []
    command, pipe = [*with_own_resolver(tmp_path), sys.executable, "-c", MEETING], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True) as rank:
        assert rank.stdout is not None
        for line in rank.stdout:
            assert line == "done\n", "and nobody is warned"
            asks.append(names.asked > 0)
            names.asked = 0
            print(file=rank.stdin, flush=True)
    assert asks == [True, False, False, True]


async def test_a_name_that_cannot_be_looked_up_is_looked_up_for_ever(
    rig: Rig, names: NameServer, dialling: Callable[..., AgentProcess], tmp_path: Path
) -> None:
    """First the name server does not answer, then it knows no such name, then it gives an address where nobody is."""
    agent = dialling(python("import time; time.sleep(100)")).configure(operator_url=f"wss://{HOST}:{rig.port}")
    agent.start(wrap=with_own_resolver(tmp_path))
    for says, words in (
        (None, "Temporary failure in name resolution"),
        (_SERVFAIL, "Temporary failure in name resolution"),
        (_NXDOMAIN, "Name or service not known"),
        (ELSEWHERE, f"Connect call failed ('{ELSEWHERE}'"),
    ):
        names.says, asked = says, names.asked
        await until(lambda asked=asked: names.asked > asked, "a question")  # type: ignore[misc]
        await until(lambda words=words: words in agent.output, words)  # type: ignore[misc]
    assert rig.hub.connected == 0
    names.says = HERE
    await rig.until(lambda: (r := rig.view("a").report) is not None and r.state is AgentState.IDLE)
