"""Tests the supervisor with real child processes."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from disttrain_contract.messages import Progress
from disttrain_contract.rank_protocol import RankBody, RankEvent
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.agent.ranks.rank_process import RankListener, RankProcess
from disttrain_runtime.agent.ranks.supervisor import Supervisor
from support.harness.agent_process import ROOT, is_alive, until
from support.harness.limits import limit_file_descriptors


@dataclass
class Harness:
    """A supervisor that manages only its own children, and a record of its callbacks."""

    lines: dict[int, list[bytes]] = field(default_factory=dict)
    messages: list[tuple[int, RankBody]] = field(default_factory=list)
    statuses: dict[int, int] = field(default_factory=dict)
    exited: dict[int, RankProcess] = field(default_factory=dict)

    def __post_init__(self) -> None:
        listener = RankListener(self._on_lines, self._on_message)
        self.supervisor = Supervisor(listener, self._on_exit, init=False)

    def start(self, program: str, rank: int = 0, argv: tuple[str, ...] = ()) -> None:
        environment = dict(os.environ) | {"PYTHONUNBUFFERED": "1", "PYTHONPATH": str(ROOT / "trainer_image")}
        self.supervisor.start(RankSpec(rank, rank, argv or (sys.executable, "-c", program), environment))

    async def wait_for_exit(self, *ranks: int) -> list[int]:
        """Wait for the ranks to exit and return their exit statuses."""
        await until(lambda: all(rank in self.statuses for rank in ranks), f"ranks {ranks} to end")
        return [self.statuses[rank] for rank in ranks]

    def output(self, rank: int = 0) -> list[bytes]:
        return self.lines.get(rank, [])

    def _on_lines(self, spec: RankSpec, lines: list[bytes]) -> None:
        self.lines.setdefault(spec.rank, []).extend(lines)

    def _on_message(self, spec: RankSpec, event: RankEvent, body: RankBody) -> None:
        self.messages.append((spec.rank, body))

    def _on_exit(self, rank: RankProcess, status: int) -> None:
        self.statuses[rank.spec.rank] = status
        self.exited[rank.spec.rank] = rank


@pytest.fixture
async def harness() -> Iterator[Harness]:  # type: ignore[misc]
    harness = Harness()
    yield harness
    harness.supervisor.kill()
    await until(lambda: (harness.supervisor.reap(), not harness.supervisor._ranks)[1])
    harness.supervisor.close()


async def test_exit_codes_and_signals(harness: Harness) -> None:
    harness.start("pass", 0)
    harness.start("raise SystemExit(7)", 1)
    harness.start("import os; os.kill(os.getpid(), 11)", 2)
    assert await harness.wait_for_exit(0, 1, 2) == [0, 7, -signal.SIGSEGV]


async def test_output_is_delivered_before_exit(harness: Harness) -> None:
    harness.start("import os; os.write(1, b'one\\ntwo\\nno newline'); os.write(2, b'err' * 20000); os._exit(3)")
    await harness.wait_for_exit(0)
    assert harness.output()[:2] == [b"one", b"two"] and b"no newline" in harness.output()
    assert sum(line.count(b"err") for line in harness.output()) >= 19000
    assert harness.exited[0].stderr.endswith("err") and "one" not in harness.exited[0].stderr


async def test_paused_output_is_drained_at_exit(harness: Harness) -> None:
    harness.start("import os; os.write(2, b'word\\n' * 10000); os.write(1, b'out\\nend'); os._exit(1)")
    harness.supervisor.pause()
    await harness.wait_for_exit(0)
    assert harness.output().count(b"word") == 10000
    assert b"out" in harness.output() and b"end" in harness.output() and harness.exited[0].stderr.endswith("word\n")


async def test_report_messages(harness: Harness) -> None:
    harness.start(
        "import os\n"
        "from disttrain_contract import env, messages as m, rank_protocol\n"
        "fd = int(os.environ[env.REPORT_FD])\n"
        "message = rank_protocol.encode_rank_message(rank_protocol.RankEvent.PROGRESS, m.Progress(step=4))\n"
        "os.write(fd, b'junk\\n' + message)\n"
    )
    await harness.wait_for_exit(0)
    assert harness.messages == [(0, Progress(step=4))] and harness.exited[0].invalid_lines == 1


async def test_rank_inherits_no_descriptors(harness: Harness) -> None:
    keep = os.open("/dev/null", os.O_RDONLY)
    os.set_inheritable(keep, True)
    harness.start("import os; print(len(os.listdir('/proc/self/fd')), os.read(0, 1))")
    await harness.wait_for_exit(0)
    os.close(keep)
    assert harness.output() == [b"5 b''"], "0, 1, 2, the report pipe, and the listing itself"


@pytest.mark.parametrize("argv", [("no-such-program",), ("/etc/passwd",), ("/",), ("nul\0byte",)])
async def test_unexecutable_program_raises(harness: Harness, argv: tuple[str, ...]) -> None:
    before = len(list(Path("/proc/self/fd").iterdir()))
    with pytest.raises((OSError, ValueError)):
        harness.start("", argv=argv)
    assert len(list(Path("/proc/self/fd").iterdir())) == before, "and leaks nothing"


async def test_descriptors_are_closed(harness: Harness) -> None:
    before = len(list(Path("/proc/self/fd").iterdir()))
    for rank in range(5):
        harness.start("print(1)", rank)
    await harness.wait_for_exit(*range(5))
    assert len(list(Path("/proc/self/fd").iterdir())) == before


@pytest.mark.parametrize("but", range(12))
async def test_descriptor_exhaustion_leaks_nothing(harness: Harness, but: int) -> None:
    """Each case makes the start fail at a different descriptor, using a real RLIMIT_NOFILE."""
    before = len(list(Path("/proc/self/fd").iterdir()))
    with limit_file_descriptors(but=but):
        try:
            harness.start("print(1)")
        except OSError as error:
            assert error.errno == errno.EMFILE
        else:
            assert but > 6, "it needs more than that"
            await harness.wait_for_exit(0)
    assert len(list(Path("/proc/self/fd").iterdir())) == before
    harness.start("print(2)", rank=1)
    assert await harness.wait_for_exit(1) == [0]


async def test_sigterm_skips_children(harness: Harness) -> None:
    harness.start(
        "import os, signal, subprocess, sys\n"
        "child = subprocess.Popen(['sleep', '100'])\n"
        "def stop(*_):\n"
        "    print('loader', child.poll()); os._exit(0)\n"
        "signal.signal(signal.SIGTERM, stop)\n"
        "print('ready', child.pid)\n"
        "signal.pause()\n"
    )
    await until(lambda: harness.output())
    harness.supervisor.terminate()
    await harness.wait_for_exit(0)
    assert harness.output()[1] == b"loader None"
    loader = int(harness.output()[0].split()[1])
    await until(lambda: not is_alive(loader), "the group to be gone with its leader")


async def test_terminate_skips_rank(harness: Harness) -> None:
    for rank in (0, 1):
        harness.start("import time; print('up'); time.sleep(100)", rank)
    await until(lambda: harness.output(0) and harness.output(1))
    harness.supervisor.terminate(skip=1)
    assert await harness.wait_for_exit(0) == [-signal.SIGTERM]
    assert 1 not in harness.statuses


async def test_kill_includes_stopped_process_group(harness: Harness) -> None:
    harness.start(
        "import os, signal, subprocess\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "print(subprocess.Popen(['sleep', '100']).pid)\n"
        "os.kill(os.getpid(), signal.SIGSTOP)\n"
    )
    await until(lambda: harness.output())
    harness.supervisor.terminate()
    harness.supervisor.kill()
    assert await harness.wait_for_exit(0) == [-signal.SIGKILL]
    await until(lambda: not is_alive(int(harness.output()[0])))


async def test_daemon_holding_pipes_does_not_delay_exit(harness: Harness) -> None:
    harness.start(
        "import os, sys, time\n"
        "reading, writing = os.pipe()\n"
        "if os.fork() == 0:\n"
        "    os.setsid(); os.write(writing, b'.'); time.sleep(100); os._exit(0)\n"
        "os.read(reading, 1); print('bye'); sys.stdout.flush(); os._exit(5)\n"
    )
    assert await harness.wait_for_exit(0) == [5]
    assert harness.output() == [b"bye"]


async def test_pause_blocks_rank_without_loss(harness: Harness) -> None:
    harness.start("for i in range(20000): print(i, 'x' * 20)")
    harness.supervisor.pause()
    already = len(harness.output())
    await asyncio.sleep(0.3)  # Long enough to print everything if the output were read.
    assert 0 not in harness.statuses and len(harness.output()) == already
    harness.supervisor.resume()
    await harness.wait_for_exit(0)
    assert len(harness.output()) == 20000
