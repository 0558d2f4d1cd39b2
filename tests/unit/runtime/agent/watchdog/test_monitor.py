"""Tests how the watchdog dumps, reports and stores stacks when all ranks of a pod are waiting."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from disttrain_contract.stall import PendingCollective, Phase, Severity
from disttrain_runtime.agent.watchdog import monitor
from disttrain_runtime.agent.watchdog.detection import HangPolicy
from disttrain_runtime.rank.heartbeat import HeartbeatRecord
from support.harness.agent_process import until

STACK = 'Stack (most recent call first):\n  File "train.py", line 9 in inner\n  File "train.py", line 3 in outer\n'


class FakeRank:
    """A fake rank, without a process, that waits for its peers after step 7."""

    paused = is_killed = False
    output_bytes = dumped_bytes = 0
    is_answer_pending = False

    def __init__(self, number: int) -> None:
        self.pid, self.spec = -1 - number, SimpleNamespace(rank=number, local_rank=number)
        self.heartbeat_page = self
        self.step, self.phase = 7, Phase.BACKWARD
        self.pending: PendingCollective | None = None
        self.answer: PendingCollective | None = None

    def watch_for_kill(self, _: object) -> None: ...

    def read(self) -> HeartbeatRecord:
        return HeartbeatRecord(step=self.step, phase=self.phase, since=1.0, timed=50, collective=self.answer)

    def request_collective(self) -> None:
        self.answer = self.pending

    def kill(self) -> None:
        self.is_killed = True


@dataclass
class Pod:
    """Two fake ranks, and a record of the stack dumps that were requested and stored."""

    ranks: list[FakeRank] = field(default_factory=lambda: [FakeRank(0), FakeRank(1)])
    dump_count: int = 0
    files: list[str] = field(default_factory=list)

    def store(self, text: str) -> None:
        self.files.append(text)

    async def dump_stacks(self, ranks: list[FakeRank], *, pause: bool = True) -> dict[int, str]:
        assert not pause, "healthy ranks must not be paused"
        self.dump_count += 1
        await asyncio.sleep(0)
        return {rank.pid: STACK for rank in ranks}


@pytest.fixture
def pod(monkeypatch: pytest.MonkeyPatch) -> Pod:
    pod = Pod()
    monkeypatch.setattr(monitor.stacks, "dump_stacks", pod.dump_stacks)
    monkeypatch.setattr(monitor, "POLL_SECONDS", 0.02)
    return pod


@pytest.fixture
async def watchdog(pod: Pod) -> AsyncIterator[monitor.Watchdog]:
    callbacks = monitor.WatchdogCallbacks(pod.store, lambda _: None, lambda: None)
    watchdog = monitor.Watchdog(HangPolicy(timeout=1.0), lambda: pod.ranks, callbacks)  # type: ignore[arg-type,return-value]
    yield watchdog
    watchdog.close()


async def test_stacks_are_reported_with_stall(pod: Pod, watchdog: monitor.Watchdog) -> None:
    await until(lambda: watchdog.stall)
    assert watchdog.stall is not None and (watchdog.stall.rank, watchdog.stall.step) == (0, 7)
    assert [line.split()[-1] for line in watchdog.stall.traceback.splitlines()] == ["outer", "inner"]
    await asyncio.sleep(0.2)  # Allow several more polls.
    assert pod.dump_count == 2, "once before the limit, and once at it"
    assert pod.files == [], "the wait may be harmless"


async def test_dump_is_stored_when_group_ends(pod: Pod, watchdog: monitor.Watchdog) -> None:
    await until(lambda: watchdog.stall)
    watchdog.end_group()
    watchdog.begin_incarnation()
    (text,) = pod.files
    assert text.startswith("rank 0: waited for other ranks after step 7 in its backward phase, in inner (train.py:9)")
    assert text.count("in outer") == 2 and "---- rank 1\n" in text


async def test_dump_is_stored_when_group_fails_first(pod: Pod, watchdog: monitor.Watchdog) -> None:
    """The rank that they waited for hung in another pod, and the group has ended."""
    await until(lambda: watchdog.stall)
    pod.ranks.clear()
    await until(lambda: watchdog.stall is None)
    watchdog.begin_incarnation()
    (text,) = pod.files
    assert text.startswith("rank 0: waited for other ranks after step 7 in its backward phase")


async def test_dump_is_discarded_after_progress(pod: Pod, watchdog: monitor.Watchdog) -> None:
    await until(lambda: watchdog.stall)
    pod.ranks[1].step = 8
    watchdog.begin_incarnation()
    assert pod.files == [], "a rank made progress before the next poll"
    await until(lambda: watchdog.stall)
    pod.ranks[0].step = 8
    await until(lambda: watchdog.stall is None)
    watchdog.begin_incarnation()
    assert pod.files == []
    await until(lambda: watchdog.stall)
    assert pod.dump_count == 6, "each stall gets a new dump"


async def test_hung_rank_lives_until_group_is_abandoned(
    pod: Pod, watchdog: monitor.Watchdog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor.stacks, "dump_stacks", lambda ranks, pause: pod.dump_stacks(ranks, pause=False))
    pod.ranks[1].phase = Phase.FORWARD
    await until(lambda: watchdog.stall)
    stall = watchdog.stall
    assert stall is not None and (stall.rank, stall.severity, stall.location) == (1, Severity.HUNG, "train.py:9")
    assert "hung after step 7" in stall.message and not pod.ranks[1].is_killed
    watchdog.end_group(is_abandoned=True)
    assert [rank.is_killed for rank in pod.ranks] == [False, True] and len(pod.files) == 1


@pytest.mark.parametrize("has_stepped", [True, False])
async def test_pause_outlives_restart_if_step_followed(
    pod: Pod, watchdog: monitor.Watchdog, monkeypatch: pytest.MonkeyPatch, has_stepped: bool
) -> None:
    monkeypatch.setattr(
        FakeRank, "read", lambda r: HeartbeatRecord(step=r.step, phase=r.phase, since=1.0, is_observed=True)
    )
    await until(lambda: watchdog.stall)
    pod.ranks[0].step, pod.ranks[0].phase = 7 + has_stepped, Phase.BETWEEN_STEPS
    await until(lambda: watchdog.stall is None)
    watchdog.begin_incarnation()
    await until(lambda: watchdog._timers)
    assert {timer.longest_idle.training >= 1.0 for timer in watchdog._timers.values()} == {has_stepped}


async def test_script_and_runtime_wait_for_each_other(
    pod: Pod, watchdog: monitor.Watchdog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor.detection, "RECOVERY_SECONDS", 1.0)
    for rank, phase in zip(pod.ranks, (Phase.STATE_TRANSFER, Phase.STARTING), strict=True):
        record = HeartbeatRecord(
            step=0, phase=phase, since=1.0, is_observed=True, in_collective=phase is Phase.STARTING
        )
        monkeypatch.setattr(rank, "read", lambda record=record: record)
    await until(lambda: watchdog.stall)
    assert watchdog.stall is not None and watchdog.stall.severity is Severity.OVERDUE and watchdog.stall.is_waiting


async def test_reads_for_stack_dump_are_no_work(
    pod: Pod, watchdog: monitor.Watchdog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FakeRank, "read", lambda r: HeartbeatRecord(step=7, phase=r.phase, since=1.0, is_observed=True))
    monkeypatch.setattr(monitor, "TREE_CPU_SECONDS", 0.0)
    monkeypatch.setattr(monitor.procfs, "read_io_bytes", lambda _: pod.dump_count * 2**20)
    await until(lambda: watchdog.stall)
    assert pod.dump_count == 1


async def test_all_ranks_are_asked_before_one_is_blamed(pod: Pod, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both wait for their GPUs in the update, because the loader of another pod is late."""
    monkeypatch.setattr(monitor.stacks, "dump_stacks", lambda ranks, pause: pod.dump_stacks(ranks, pause=False))
    for rank in pod.ranks:
        rank.phase, rank.pending = Phase.UPDATING, PendingCollective(operation="nccl:all_reduce", number=3)
    stalls = []
    callbacks = monitor.WatchdogCallbacks(pod.store, lambda _: None, lambda: stalls.append(watchdog.stall))
    watchdog = monitor.Watchdog(HangPolicy(timeout=0.5, spinning=True), lambda: pod.ranks, callbacks)  # type: ignore[arg-type,return-value]
    await until(lambda: watchdog.stall)
    watchdog.close()
    assert {stall.severity for stall in stalls if stall} == {Severity.OVERDUE}
