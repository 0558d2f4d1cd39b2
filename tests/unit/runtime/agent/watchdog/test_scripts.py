"""Tests when an unchanged script counts as stalled, and which rank is blamed."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.stall import PendingCollective, Phase, Severity, Stall, blame_key
from disttrain_runtime.agent.watchdog.detection import HangPolicy, detect_stall, is_waiting
from disttrain_runtime.agent.watchdog.timers import POLL_SECONDS, RankSample, StallTimer, TreeUsage, update_timer
from disttrain_runtime.instrumentation.activity import is_moving
from disttrain_runtime.rank.heartbeat import HeartbeatRecord
from disttrain_runtime.rank.stacks import is_collective_wait, is_runtime_wait

DEFAULT, TIMEOUT = HangPolicy(scripts=True), HangPolicy(scripts=True, timeout=10.0)
STEPPED = HeartbeatRecord(step=25, phase=Phase.LOADING, since=1.0, is_observed=True)
WAITING = replace(STEPPED, in_collective=True)
STARTING = replace(STEPPED, step=0, phase=Phase.STARTING)
WAITING_AT_START = replace(STARTING, in_collective=True)


def pause(
    seconds: float,
    heartbeat: HeartbeatRecord | None = STEPPED,
    *,
    cpu: float = 0.005,
    moves: bool = False,
    prints: bool = False,
    in_background: bool = False,
    child_cpu: float = 0.0,
    io: int = 0,
    state: str = "S",
    is_unresponsive: bool = False,
    timer: StallTimer | None = None,
) -> StallTimer:
    """Return the timer of a rank that takes no step for `seconds`, and uses the fraction `cpu` of a core."""
    for i in range(round(seconds / POLL_SECONDS) + 1):
        printed = i // 20 if prints else 0
        usage = TreeUsage(
            cpu_seconds=round(7.0 + (cpu + child_cpu) * i * POLL_SECONDS, 2),
            child_cpu_seconds=child_cpu * i * POLL_SECONDS,
            io_bytes=round(io * i * POLL_SECONDS),
            foreground_io_bytes=1 if in_background else 1 + printed,
            output_bytes=printed,
        )
        sample = RankSample(
            heartbeat=replace(heartbeat, moves=i // 10) if heartbeat and moves else heartbeat,
            usage=usage if i % 5 == 0 else None,
            state=state,
            is_unresponsive=is_unresponsive,
        )
        timer = update_timer(timer, sample, POLL_SECONDS)
    assert timer is not None
    return timer


def stall_of(policy: HangPolicy, timer: StallTimer) -> Stall:
    stall = detect_stall(policy, timer)
    assert stall is not None
    return stall


def test_idle_rank_stalls_after_limit() -> None:
    assert detect_stall(DEFAULT, pause(29)) is None and detect_stall(TIMEOUT, pause(9)) is None
    for stall in (stall_of(DEFAULT, pause(31)), stall_of(TIMEOUT, pause(11))):
        assert stall.observed and stall.step == 25 and not stall.busy and not stall.is_waiting


def test_evaluation_is_no_stall() -> None:
    assert detect_stall(TIMEOUT, pause(300, cpu=1.0, moves=True)) is None


def test_work_on_one_line_is_busy_for_ten_limits() -> None:
    assert stall_of(TIMEOUT, pause(99, cpu=1.0)).busy and stall_of(TIMEOUT, pause(99, prints=True)).busy
    assert not stall_of(TIMEOUT, pause(101, cpu=1.0)).busy


def test_wait_for_gpu_collective_is_not_busy() -> None:
    assert not stall_of(replace(TIMEOUT, spinning=True), pause(11, WAITING, cpu=1.0)).busy


def test_limit_adapts_to_earlier_pause() -> None:
    later = replace(STEPPED, step=26)
    assert detect_stall(DEFAULT, pause(110, later, timer=pause(40))) is None
    assert detect_stall(DEFAULT, pause(130, later, timer=pause(40))) is not None


def test_no_stall_before_first_step_unless_idle_with_timeout() -> None:
    assert detect_stall(DEFAULT, pause(600, None)) is None
    assert detect_stall(TIMEOUT, pause(200, None, cpu=0.1)) is None
    assert stall_of(TIMEOUT, pause(11, None)).phase is Phase.STARTING


def test_wait_for_ranks_before_first_step_is_stall() -> None:
    assert detect_stall(DEFAULT, pause(29, WAITING_AT_START)) is None
    stall = stall_of(DEFAULT, pause(31, WAITING_AT_START))
    assert stall.is_waiting and not stall.busy


def test_long_set_up_is_no_stall() -> None:
    assert detect_stall(DEFAULT, pause(600, STARTING)) is None
    assert detect_stall(DEFAULT, pause(600, WAITING_AT_START, cpu=0.1)) is None
    assert detect_stall(DEFAULT, pause(600, WAITING_AT_START, moves=True)) is None


def test_wait_begins_at_entry_into_collective() -> None:
    assert detect_stall(DEFAULT, pause(5, WAITING_AT_START, timer=pause(600, STARTING))) is None
    assert detect_stall(DEFAULT, pause(5, WAITING, timer=pause(600))) is None


def test_transfer_stalls_only_without_traffic() -> None:
    for moves, is_stalled in ((0, True), (1, False)):
        timer = None
        for i in range(200):
            heartbeat = replace(STARTING, phase=Phase.STATE_TRANSFER, moves=moves * i // 25)
            timer = update_timer(timer, RankSample(heartbeat=heartbeat), POLL_SECONDS)
        assert timer is not None and (detect_stall(DEFAULT, timer) is not None) == is_stalled


def test_rank_that_does_not_wait_is_blamed() -> None:
    waiting, stuck = stall_of(TIMEOUT, pause(12, WAITING)), stall_of(TIMEOUT, pause(11))
    assert min([waiting, stuck], key=blame_key) is stuck
    assert [is_waiting(DEFAULT, timer) for timer in (pause(1), pause(6), pause(6, WAITING))] == [False, None, True]


def test_only_stopped_script_is_hung_by_itself() -> None:
    severities = [stall_of(TIMEOUT, pause(11, state=state)).severity for state in "ST"]
    assert severities == [Severity.OVERDUE, Severity.HUNG]


def test_stack_classification() -> None:
    assert is_collective_wait("/lib/torch/autograd/graph.py", "return Variable._execution_engine.run_backward(")
    assert is_collective_wait("train.py", "work.wait()") and not is_collective_wait("train.py", "time.sleep(5)")
    a, b = (("train.py", 1),), (("train.py", 2),)
    assert is_moving([a, b, a, b]) and not is_moving([a, a, b, a]) and not is_moving([a, b, a, b, b])
    lock = ("/lib/python3.12/threading.py", 1)
    assert is_runtime_wait((lock, ("/disttrain_runtime/recovery/sync/coordinator.py", 1), *a))
    assert not is_runtime_wait((lock, *a))


def is_overdue(policy: HangPolicy, timer: StallTimer) -> bool:
    stall = detect_stall(policy, timer)
    return stall is not None and stall.severity is Severity.OVERDUE


GPU = replace(DEFAULT, spinning=True)
ALL_REDUCE = PendingCollective(operation="nccl:all_reduce", number=3)
LIMITS = {
    "idle": (DEFAULT, STEPPED, {}, 120),
    "waiting": (DEFAULT, WAITING, {}, 120),
    "timeout": (TIMEOUT, STEPPED, {}, 10),
    "dead mount": (DEFAULT, STEPPED, {"state": "D"}, 120),
    "progress bar": (DEFAULT, STEPPED, {"prints": True, "in_background": True, "io": 500}, 120),
    "printing": (DEFAULT, STEPPED, {"prints": True}, 600),
    "busy loop": (DEFAULT, STEPPED, {"cpu": 1.0}, 600),
    "saving": (DEFAULT, replace(STEPPED, phase=Phase.SAVING), {}, 600),
    "slow steps": (DEFAULT, replace(WAITING, durations=(100.0,)), {}, 300),
    "set-up of a restart": (replace(DEFAULT, is_resuming=True), None, {}, 120),
    "restored": (DEFAULT, replace(STARTING, step=20), {}, 120),
    "implicit GPU wait": (GPU, replace(STEPPED, collective=ALL_REDUCE), {"cpu": 1.0}, 120),
    "spawned GPU ranks": (GPU, WAITING, {"cpu": 1.0, "child_cpu": 1.0}, 120),
}


@pytest.mark.parametrize("name", LIMITS)
def test_limit_for_hang(name: str) -> None:
    policy, heartbeat, options, limit = LIMITS[name]
    assert [is_overdue(policy, pause(limit + extra, heartbeat, **options)) for extra in (-1, 1)] == [False, True]


@pytest.mark.parametrize("options", [{"moves": True}, {"child_cpu": 0.5}, {"io": 50_000, "state": "D"}, {"state": "t"}])
def test_work_has_no_limit(options: dict[str, Any]) -> None:
    assert detect_stall(DEFAULT, pause(700, **options)) is None


def test_pause_after_training_only_warns() -> None:
    assert stall_of(DEFAULT, pause(700, replace(STEPPED, has_finished_training=True))).severity is Severity.WARNING


def test_only_own_pause_raises_limit_for_hang() -> None:
    later = replace(STEPPED, step=26, durations=(1.0,))
    assert not is_overdue(DEFAULT, pause(290, later, timer=pause(100)))
    assert is_overdue(DEFAULT, pause(121, later, timer=pause(100, WAITING)))


def test_idle_rank_needs_waiting_peer_for_ten_minutes() -> None:
    assert [stall_of(DEFAULT, pause(seconds)).needs_waiting_peer for seconds in (121, 599, 601)] == [True, True, False]
    assert not stall_of(DEFAULT, pause(121, WAITING)).needs_waiting_peer
    assert not stall_of(TIMEOUT, pause(11)).needs_waiting_peer


@pytest.mark.parametrize(
    ("heartbeat", "is_unresponsive"),
    [(STEPPED, True), (replace(WAITING, is_recorder_read=True), False)],
    ids=["holds the GIL", "no recorded collective"],
)
def test_spinning_rank_needs_idle_peer_for_ten_minutes(heartbeat: HeartbeatRecord, is_unresponsive: bool) -> None:
    early, late = (stall_of(GPU, pause(s, heartbeat, cpu=1.0, is_unresponsive=is_unresponsive)) for s in (121, 601))
    assert (early.severity, early.is_waiting, early.needs_idle_peer) == (Severity.OVERDUE, True, True)
    assert not late.needs_idle_peer
