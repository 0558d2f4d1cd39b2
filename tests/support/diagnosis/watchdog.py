"""Runs the real watchdog on one imitated rank in simulated time, and records what it would report.

Only the kernel's view of the rank, its stack and the network are replaced. The recording is reused for every pod that
behaves in the same way.
"""

from __future__ import annotations

import asyncio
import selectors
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum
from functools import cache, partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

from disttrain_contract import stall
from disttrain_runtime.agent.watchdog import monitor
from disttrain_runtime.agent.watchdog.detection import HangPolicy
from disttrain_runtime.rank.heartbeat import HeartbeatRecord
from support.diagnosis.causes import STEP_SECONDS

RECORDED_SECONDS = 700


class Wait(Enum):
    """Where a rank stands still. The value is its innermost frame."""

    ALL_REDUCE = '"train.py", line 20 in train'
    BARRIER = '"train.py", line 30 in evaluate'
    SLEEP = '"data.py", line 7 in read'
    RENDEZVOUS = '"/disttrain_runtime/distributed/rendezvous.py", line 150 in _connect_to_store'


@dataclass(frozen=True)
class Entry:
    """The fields of a report from some seconds after the rank has stopped making progress."""

    seconds: float
    fields: dict[str, Any]


class _SimulatedLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer."""

    def __init__(self) -> None:
        self._now = 0.0
        selector = selectors.SelectSelector()
        selector.select = self._skip  # type: ignore[method-assign]
        super().__init__(selector)

    def _skip(self, timeout: float | None = None) -> list[Any]:
        self._now += timeout or 0.0
        return []

    def time(self) -> float:
        return self._now


class _Rank:
    """The parts of `RankProcess` and `HeartbeatPage` that the watchdog uses."""

    pid, output_bytes, dumped_bytes = -1, 0, 0
    paused = is_answer_pending = False
    spec = SimpleNamespace(rank=0, local_rank=0)

    def __init__(self, wait: Wait) -> None:
        self.heartbeat_page, self._wait = self, wait
        self._answer: dict[str, Any] = {}

    def watch_for_kill(self, _: object) -> None: ...

    def request_collective(self) -> None:
        operation = {Wait.ALL_REDUCE: "gloo:all_reduce", Wait.BARRIER: "gloo:barrier"}.get(self._wait, "")
        pending = stall.PendingCollective(operation=operation, group="0", number=9) if operation else None
        self._answer = {"collective": pending, "is_recorder_read": True}

    def read(self) -> HeartbeatRecord:
        if self._wait is Wait.RENDEZVOUS:
            return HeartbeatRecord(step=0, phase=stall.Phase.RENDEZVOUS, since=1.0, is_observed=True, **self._answer)
        return HeartbeatRecord(
            step=1,
            phase=stall.Phase.LOADING,
            since=1.0,
            timed=20,
            durations=(STEP_SECONDS,) * 20,
            is_observed=True,
            in_collective=self._wait is not Wait.SLEEP,
            **self._answer,
        )


@cache
def record_reports(wait: Wait, *, is_partitioned: bool) -> tuple[Entry, ...]:
    """Return each change in the report of a pod whose rank is paused. If `is_partitioned`, one peer never answers."""
    loop = _SimulatedLoop()

    async def dump_stacks(*_: object, **__: object) -> dict[int, str]:
        return {_Rank.pid: f"Stack (most recent call first):\n  File {wait.value}\n"}

    async def probe(_: str) -> bool:
        has_answered = not is_partitioned or (loop.time() < 1 and wait is not Wait.RENDEZVOUS)
        await asyncio.sleep(0 if has_answered else 3.5)
        return has_answered

    async def record() -> tuple[Entry, ...]:
        entries: list[Entry] = []

        def on_stall() -> None:
            fields = {name: getattr(watchdog, name) for name in ("stall", "pause", "waiting", "is_idle")}
            entries.append(Entry(loop.time(), fields | {"pause_diagnostics": watchdog.diagnostics}))

        ranks: list[Any] = [_Rank(wait)]
        callbacks = monitor.WatchdogCallbacks(lambda _: None, lambda _: None, on_stall)
        watchdog = monitor.Watchdog(HangPolicy(scripts=True), lambda: ranks, callbacks)
        watchdog.set_peers(["peer"])
        await asyncio.sleep(RECORDED_SECONDS)
        watchdog.close()
        await asyncio.sleep(5)  # The last probe ends.
        return tuple(entries)

    with ExitStack() as stack:
        stack.callback(loop.close)
        stack.enter_context(mock.patch.object(monitor.stacks, "dump_stacks", dump_stacks))
        stack.enter_context(mock.patch.object(monitor.sockets, "read_connection_bytes", dict))
        stack.enter_context(mock.patch.object(monitor.procfs, "list_descendants", lambda _: []))
        stack.enter_context(mock.patch.object(monitor.procfs, "read_tree_cpu_seconds", lambda _: {_Rank.pid: 0.0}))
        stack.enter_context(mock.patch.object(monitor, "PeerProber", partial(monitor.PeerProber, probe=probe)))
        return loop.run_until_complete(record())
