"""Tests when an unchanged script counts as stalled, and which rank is blamed."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.stall import Phase, Stall, blame_key, is_deadlocked
from disttrain_runtime.agent.watchdog import detection
from disttrain_runtime.agent.watchdog.detection import POLL_SECONDS, HangPolicy, RankSample
from disttrain_runtime.agent.watchdog.scripts import ScriptTimer, detect_stall, is_waiting, update_timer
from disttrain_runtime.instrumentation.activity import is_collective_wait, is_moving
from disttrain_runtime.rank.heartbeat import HeartbeatRecord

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
    timer: ScriptTimer | None = None,
) -> ScriptTimer:
    """Return the timer of a rank that takes no step for `seconds`, and uses the fraction `cpu` of a core."""
    for i in range(round(seconds / POLL_SECONDS) + 1):
        sample = RankSample(
            heartbeat=replace(heartbeat, moves=i // 10) if heartbeat and moves else heartbeat,
            tree_cpu_seconds=round(7.0 + cpu * i * POLL_SECONDS, 2) if i % 5 == 0 else None,
            output_bytes=i // 20 if prints else 0,
        )
        timer = update_timer(timer, sample, POLL_SECONDS)
    assert timer is not None
    return timer


def stall_of(policy: HangPolicy, timer: ScriptTimer) -> Stall:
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
            timer = detection.update_timer(timer, RankSample(heartbeat=heartbeat), POLL_SECONDS)
        assert timer is not None and (detection.detect_stall(DEFAULT, timer) is not None) == is_stalled


def test_rank_that_does_not_wait_is_blamed() -> None:
    waiting, stuck = stall_of(TIMEOUT, pause(12, WAITING)), stall_of(TIMEOUT, pause(11))
    assert min([waiting, stuck], key=blame_key) is stuck and not is_deadlocked([waiting, waiting])
    assert [is_waiting(timer) for timer in (pause(1), pause(6), pause(6, WAITING))] == [False, None, True]


def test_agent_kills_script_only_if_stopped() -> None:
    for state, is_killed in (("S", False), ("T", True)):
        timer = detection.StallTimer(sample=RankSample(heartbeat=STEPPED, state=state), stalled_seconds=1e6)
        assert (detection.detect_stall(TIMEOUT, timer) is not None) == is_killed


def test_stack_classification() -> None:
    assert is_collective_wait("/lib/torch/autograd/graph.py", "return Variable._execution_engine.run_backward(")
    assert is_collective_wait("train.py", "work.wait()") and not is_collective_wait("train.py", "time.sleep(5)")
    a, b = (("train.py", 1),), (("train.py", 2),)
    assert is_moving([a, b, a, b]) and not is_moving([a, a, b, a]) and not is_moving([a, b, a, b, b])
