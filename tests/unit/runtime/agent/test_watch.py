"""All ranks of a pod wait: for a slow one elsewhere, or for each other. What is asked of them, told and kept."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
from tests.support.harness.agent_process import until

from disttrain_contract.stall import Phase
from disttrain_runtime.agent.watchdog import monitor as watch
from disttrain_runtime.agent.watchdog.detection import Rules
from disttrain_runtime.recovery.heartbeat import HeartbeatRecord

STACK = 'Stack (most recent call first):\n  File "train.py", line 9 in inner\n  File "train.py", line 3 in outer\n'


class Rank:
    """Waits for others after step 7; its process is nobody's."""

    ignores_order = paused = False

    def __init__(self, number: int) -> None:
        self.pid, self.spec = -1 - number, SimpleNamespace(rank=number, local_rank=number)
        self.board = self
        self.step, self.phase = 7, Phase.BACKWARD

    def await_death(self, _: object) -> None:
        """Nobody dies here."""

    def beat(self) -> HeartbeatRecord:
        return HeartbeatRecord(step=self.step, phase=self.phase, since=1.0, timed=50)

    def kill_group(self) -> None:
        """There is nothing to kill."""


@dataclass
class Pod:
    """Two ranks and who looks at them."""

    ranks: list[Rank] = field(default_factory=lambda: [Rank(0), Rank(1)])
    asked: int = 0
    files: list[str] = field(default_factory=list)

    def keep(self, text: str) -> str:
        self.files.append(text)
        return "a file"

    async def take(self, ranks: list[Rank], *, pause: bool = True) -> dict[int, str]:
        assert not pause, "they may only be waiting for somebody slow"
        self.asked += 1
        await asyncio.sleep(0)
        return {rank.pid: STACK for rank in ranks}


@pytest.fixture
def pod(monkeypatch: pytest.MonkeyPatch) -> Pod:
    pod = Pod()
    monkeypatch.setattr(watch.stacks, "take", pod.take)
    monkeypatch.setattr(watch, "LOOK_SECONDS", 0.02)
    return pod


@pytest.fixture
async def eye(pod: Pod) -> AsyncIterator[watch.Watch]:
    alarm = watch.Alarm(pod.keep, lambda *_: pytest.fail("nobody hangs"), lambda _: None, lambda: None)
    eye = watch.Watch(Rules(timeout=1.0), lambda: pod.ranks, alarm)  # type: ignore[arg-type,return-value]
    yield eye
    eye.close()


async def test_where_they_stand_is_asked_once_and_told_with_the_stall(pod: Pod, eye: watch.Watch) -> None:
    await until(lambda: eye.stall)
    assert eye.stall is not None and (eye.stall.rank, eye.stall.step) == (0, 7)
    assert [line.split()[-1] for line in eye.stall.traceback.splitlines()] == ["outer", "inner"]
    await asyncio.sleep(0.2)  # some more looks
    assert pod.asked == 1 and pod.files == [], "whether anything is wrong, nobody here can tell"


async def test_when_the_group_is_ended_while_they_wait_still_everybodys_stacks_are_kept(
    pod: Pod, eye: watch.Watch
) -> None:
    await until(lambda: eye.stall)
    eye.over()
    eye.begin()
    (text,) = pod.files
    assert text.startswith("rank 0: waited for other ranks after step 7 in its backward phase, in inner (train.py:9)")
    assert text.count("in outer") == 2 and "---- rank 1\n" in text


async def test_so_are_they_when_the_group_breaks_under_them_before_it_is_ended(pod: Pod, eye: watch.Watch) -> None:
    """The one that they waited for hung in another pod, and its agent killed it."""
    await until(lambda: eye.stall)
    for rank in pod.ranks:
        rank.phase = Phase.RECONFIGURING
    await until(lambda: eye.stall is None)
    eye.begin()
    (text,) = pod.files
    assert text.startswith("rank 0: waited for other ranks after step 7 in its backward phase")


async def test_ranks_that_waited_for_somebody_slow_leave_no_trace(pod: Pod, eye: watch.Watch) -> None:
    await until(lambda: eye.stall)
    pod.ranks[1].step = 8
    eye.begin()
    assert pod.files == [], "it had gone on before anybody looked"
    await until(lambda: eye.stall)
    pod.ranks[0].step = 8
    await until(lambda: eye.stall is None)
    eye.begin()
    assert pod.files == []
    await until(lambda: eye.stall)
    assert pod.asked == 3, "another standstill"


async def test_the_cause_of_a_hang_names_where_everybodys_stacks_are(pod: Pod, monkeypatch: pytest.MonkeyPatch) -> None:
    async def take(ranks: list[Rank]) -> dict[int, str]:
        return {rank.pid: STACK for rank in ranks}

    monkeypatch.setattr(watch.stacks, "take", take)
    causes: list[str] = []
    alarm = watch.Alarm(
        lambda _: "stacks.txt", lambda _, failure: causes.append(failure.message), lambda _: None, lambda: None
    )
    pod.ranks[1].phase = Phase.FORWARD
    eye = watch.Watch(Rules(timeout=1.0), lambda: pod.ranks, alarm)  # type: ignore[arg-type,return-value]
    await until(lambda: causes)
    eye.close()
    assert "hung after step 7" in causes[0]
    assert causes[0].endswith("; the stacks of all its pod's ranks are in stacks.txt")
