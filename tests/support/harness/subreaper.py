"""Runs tests of the supervisor and the fork server, each in its own process.

A supervisor that acts as init reaps every child of its process, so it cannot run inside pytest.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

from disttrain_runtime.agent.forkserver.client import ForkServerClient
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.agent.ranks.rank_process import RankListener, RankProcess
from disttrain_runtime.agent.ranks.supervisor import Supervisor

ROOT = Path(__file__).resolve().parents[3]
MODULE = "support.fakes.rank"
EXECUTED = (sys.executable, "-m", MODULE)


class _ListHandler(logging.Handler):
    def __init__(self, messages: list[str]) -> None:
        super().__init__()
        self._messages = messages

    def emit(self, record: logging.LogRecord) -> None:
        self._messages.append(record.getMessage())


class SupervisorHarness:
    """A supervisor and a fork server, set up as in the agent, and a record of their log and callbacks."""

    def __init__(self, *, use_fork_server: bool = True, **environment: str) -> None:
        self.environment = dict(os.environ) | {"PYTHONUNBUFFERED": "1", "PYTHONFAULTHANDLER": "1"} | environment
        self.log: list[str] = []
        self.lines: dict[int, list[str]] = {}
        self.ended: dict[int, int] = {}
        self.kills = 0
        logger = logging.getLogger("disttrain_runtime")
        logger.addHandler(_ListHandler(self.log))
        logger.setLevel(logging.DEBUG)
        self.fork_server = ForkServerClient([MODULE], self.environment, self._killed) if use_fork_server else None
        listener = RankListener(self._on_lines, lambda *_: None)
        self.supervisor = Supervisor(listener, self._on_exit, init=True, fork_server=self.fork_server)

    async def ready(self) -> SupervisorHarness:
        """Wait until the fork server is ready or has failed."""
        assert self.fork_server is not None
        await self.fork_server.startup
        return self

    @property
    def server_pid(self) -> int:
        assert self.fork_server is not None and self.fork_server.pid is not None, self.log
        return self.fork_server.pid

    def start(self, program: str, rank: int = 0, *, arguments: tuple[str, ...] = (), **more: str) -> None:
        environment = self.environment | {"RANK": str(rank), "DISTTRAIN_PROGRAM": program} | more
        self.supervisor.start(RankSpec(rank, rank, (*EXECUTED, *arguments), environment))

    async def run(self, program: str, rank: int = 0, *, arguments: tuple[str, ...] = (), **more: str) -> int:
        """Run a rank and return its exit status."""
        self.ended.pop(rank, None)
        self.start(program, rank, arguments=arguments, **more)
        await self.until(lambda: rank in self.ended)
        return self.ended[rank]

    async def until(self, condition: Callable[[], object]) -> None:
        try:
            async with asyncio.timeout(30):
                while not condition():
                    await asyncio.sleep(0.002)
        except TimeoutError:
            raise AssertionError(f"timed out; log: {self.log}, output: {self.lines}") from None

    def has_logged(self, text: str) -> bool:
        return any(text in line for line in self.log)

    def _killed(self) -> None:
        self.kills += 1

    def _on_lines(self, spec: RankSpec, lines: list[bytes]) -> None:
        self.lines.setdefault(spec.rank, []).extend(line.decode() for line in lines)

    def _on_exit(self, rank: RankProcess, status: int) -> None:
        self.ended[rank.spec.rank] = status


def children() -> list[int]:
    """Return the PIDs of this process's children, including zombies."""
    return [int(p) for p in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()]


def count_descriptors(pid: int | str = "self") -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def run_in_subprocess(coroutine: Callable[[], Awaitable[None]]) -> Callable[[], None]:
    """Turn a coroutine function into a test that runs it in a new process."""

    def test() -> None:
        environment: Mapping[str, str] = dict(os.environ) | {
            "PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}:{ROOT / 'trainer_image'}",
            "PYTHONHASHSEED": "0",
        }
        result = subprocess.run(
            [sys.executable, "-m", "support.harness.subreaper", coroutine.__module__, coroutine.__name__],
            cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False,
        )  # fmt: skip
        assert result.returncode == 0, result.stdout + result.stderr

    test.__name__, test.__doc__ = coroutine.__name__, coroutine.__doc__
    test.coroutine = coroutine  # type: ignore[attr-defined]
    return test


async def _run_test(module: str, name: str) -> None:
    await getattr(importlib.import_module(module), name).coroutine()


if __name__ == "__main__":
    asyncio.run(_run_test(sys.argv[1], sys.argv[2]))
