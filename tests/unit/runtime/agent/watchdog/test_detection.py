"""Tests the rules of hang detection on simulated samples."""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace

import pytest

from disttrain_contract.stall import Phase, Stall
from disttrain_runtime.agent.watchdog.detection import (
    COLLECTIVE_WAIT_SECONDS,
    EARLY_DUMP_FRACTION,
    FIRST_STEP_SECONDS,
    FLOOR_SECONDS,
    PAUSED_OUTPUT_SECONDS,
    POLL_SECONDS,
    HangPolicy,
    RankSample,
    StallTimer,
    are_all_waiting,
    compute_step_limit,
    detect_stall,
    is_hung,
    measure_transfer,
    update_timer,
)
from disttrain_runtime.rank.heartbeat import HeartbeatRecord
from support.cases import keep_first_in_ci

DEFAULT = HangPolicy()
FAST = tuple(0.01 for _ in range(100))
"""Step durations of 10 ms."""


def heartbeat(phase: Phase = Phase.FORWARD, step: int = 41, durations: tuple[float, ...] = FAST) -> HeartbeatRecord:
    return HeartbeatRecord(step=step, phase=phase, since=1.0, timed=len(durations), durations=durations)


def stall_after(
    seconds: float, *, sample: RankSample, policy: HangPolicy = DEFAULT, cpu: float = 0.0, starved: float = 0.0
) -> Stall | None:
    """Return the stall of a rank after `seconds` without progress, with the given total CPU and starvation time."""
    polls = round(seconds / POLL_SECONDS)
    timer = update_timer(None, sample, 0.0)
    for i in range(1, polls + 1):
        share = i / polls
        later = RankSample(
            heartbeat=sample.heartbeat, state=sample.state, cpu_seconds=cpu * share, starved_seconds=starved * share
        )
        timer = update_timer(timer, later, POLL_SECONDS)
    return detect_stall(policy, timer)


def is_hang(stall: Stall, policy: HangPolicy = DEFAULT) -> bool:
    return is_hung(policy, stall)


def test_stall_in_forward_is_hang_after_two_seconds() -> None:
    assert stall_after(1.6, sample=RankSample(heartbeat=heartbeat())) is None
    stall = stall_after(2.0, sample=RankSample(heartbeat=heartbeat()))
    assert stall is not None and is_hang(stall) and (stall.step, stall.phase) == (41, Phase.FORWARD)


def test_limit_is_five_times_p99() -> None:
    slow = tuple(1.0 + i / 100 for i in range(100))
    assert compute_step_limit(heartbeat(durations=slow)) == pytest.approx(5 * 1.98)
    assert stall_after(9.0, sample=RankSample(heartbeat=heartbeat(durations=slow))) is None
    assert stall_after(9.9, sample=RankSample(heartbeat=heartbeat(durations=slow))) is not None


def test_progress_resets_timer() -> None:
    timer = update_timer(None, RankSample(heartbeat=heartbeat()), 0.0)
    for i in range(200):
        phase = Phase.BACKWARD if i // 8 % 2 else Phase.FORWARD  # every 1.6 s
        timer = update_timer(timer, RankSample(heartbeat=heartbeat(phase)), POLL_SECONDS)
        assert detect_stall(DEFAULT, timer) is None


def test_first_steps_have_longer_limits() -> None:
    assert stall_after(FIRST_STEP_SECONDS - 1, sample=RankSample(heartbeat=heartbeat(durations=()))) is None
    assert stall_after(FIRST_STEP_SECONDS, sample=RankSample(heartbeat=heartbeat(durations=()))) is not None
    assert stall_after(29.0, sample=RankSample(heartbeat=heartbeat(durations=FAST[:5]))) is None
    assert stall_after(30.0, sample=RankSample(heartbeat=heartbeat(durations=FAST[:5]))) is not None


@pytest.mark.parametrize("phase", [Phase.STARTING, Phase.SAVING, Phase.EVALUATING, Phase.LOADING])
def test_occasional_phases_have_longer_limits(phase: Phase) -> None:
    assert stall_after(55.0, sample=RankSample(heartbeat=heartbeat(phase))) is None


@pytest.mark.parametrize("phase", [Phase.RENDEZVOUS, Phase.STATE_TRANSFER])
@pytest.mark.parametrize("durations", [(), FAST], ids=["new", "trained"])
def test_rendezvous_stall_is_not_hang(phase: Phase, durations: tuple[float, ...]) -> None:
    """A peer may still be starting, so the operator acts only if all pods report the stall."""
    sample = RankSample(heartbeat=heartbeat(phase, durations=durations))
    assert stall_after(29.0, sample=sample) is None
    stall = stall_after(30.0, sample=sample)
    assert stall is not None and stall.is_waiting and not is_hang(stall)


def test_long_rendezvous_is_not_hang() -> None:
    stall = stall_after(3500.0, sample=RankSample(heartbeat=heartbeat(Phase.RENDEZVOUS)))
    assert stall is not None and not is_hang(stall)


def test_loading_received_state_is_not_hang() -> None:
    sample = RankSample(heartbeat=heartbeat(Phase.STATE_TRANSFER))
    busy = stall_after(60.0, sample=sample, cpu=59.0)
    assert busy is not None and busy.busy and not is_hang(busy)
    endless = stall_after(FIRST_STEP_SECONDS + 1, sample=sample, cpu=FIRST_STEP_SECONDS)
    assert endless is not None and is_hang(endless)


@pytest.mark.parametrize("phase", [Phase.BACKWARD, Phase.COORDINATING, Phase.SYNCHRONIZING])
def test_wait_in_collective_is_not_hang(phase: Phase) -> None:
    stall = stall_after(2.0, sample=RankSample(heartbeat=heartbeat(phase)))
    assert stall is not None and stall.is_waiting and not is_hang(stall)


@pytest.mark.parametrize("step", [0.01, 0.36, 0.5, 2.0, 60.0])
def test_early_dump_precedes_report_of_hung_peer(step: float) -> None:
    """Both have the same limit, and the hung rank may have stalled a whole step before its peer began to wait."""
    steps = tuple(step for _ in range(100))
    hang_time = compute_step_limit(heartbeat(durations=steps)) - POLL_SECONDS
    waiter = StallTimer(
        sample=RankSample(heartbeat=heartbeat(Phase.BACKWARD, durations=steps)),
        stalled_seconds=hang_time - step - POLL_SECONDS,
    )
    assert detect_stall(DEFAULT, waiter) is None
    assert detect_stall(DEFAULT, waiter, EARLY_DUMP_FRACTION) is not None


def test_busy_rank_in_collective_phase_is_hung() -> None:
    """This is, for example, an infinite loop in a custom backward function."""
    stall = stall_after(2.0, sample=RankSample(heartbeat=heartbeat(Phase.BACKWARD)), cpu=1.9)
    assert stall is not None and stall.busy and is_hang(stall)


def test_cpu_use_is_ignored_with_gpu() -> None:
    policy = HangPolicy(spinning=True)
    stall = stall_after(2.0, sample=RankSample(heartbeat=heartbeat(Phase.BACKWARD)), cpu=1.9, policy=policy)
    assert stall is not None and stall.is_waiting and not is_hang(stall, policy)


def test_paused_output_is_excused_for_limited_time() -> None:
    sample, timer, stalls = RankSample(heartbeat=heartbeat(Phase.FORWARD), paused=True), None, []
    for _ in range(round((PAUSED_OUTPUT_SECONDS + 5) / POLL_SECONDS)):
        timer = update_timer(timer, sample, POLL_SECONDS)
        stalls.append(detect_stall(DEFAULT, timer) is not None)
    assert stalls.index(True) * POLL_SECONDS > PAUSED_OUTPUT_SECONDS


def is_pod_waiting(*ranks: tuple[Phase, float, float]) -> bool | None:
    """Evaluate a pod whose ranks are given as (phase, stalled seconds, CPU seconds)."""
    result = (
        StallTimer(sample=RankSample(heartbeat=heartbeat(at), cpu_seconds=cpu), stalled_seconds=seconds)
        for at, seconds, cpu in ranks
    )
    return are_all_waiting(DEFAULT, result)


def test_pod_is_waiting_after_five_seconds() -> None:
    in_rendezvous, in_a_collective = (Phase.RENDEZVOUS, 5.0, 0.1), (Phase.BACKWARD, 6.0, 0.1)
    assert is_pod_waiting(in_rendezvous) and is_pod_waiting(in_rendezvous, in_a_collective)
    assert not is_pod_waiting((Phase.RENDEZVOUS, 4.0, 0.1)), "the wait is too short"
    assert not is_pod_waiting(in_a_collective, (Phase.FORWARD, 6.0, 0.1)), "one rank is not waiting"
    assert not is_pod_waiting((Phase.BACKWARD, 6.0, 5.9)), "a long backward pass"


def test_waiting_is_unknown_without_heartbeats() -> None:
    assert are_all_waiting(DEFAULT, []) is None
    assert are_all_waiting(DEFAULT, [StallTimer(sample=RankSample(heartbeat=None), stalled_seconds=60.0)]) is None


def test_endless_collective_becomes_hang() -> None:
    stall = stall_after(COLLECTIVE_WAIT_SECONDS + 1, sample=RankSample(heartbeat=heartbeat(Phase.COORDINATING)))
    assert stall is not None and is_hang(stall)


def test_stopped_rank_is_hung_in_any_phase() -> None:
    for phase in Phase:
        stall = stall_after(2.0, sample=RankSample(heartbeat=heartbeat(phase), state="T"))
        assert stall is not None and stall.stopped and is_hang(stall)


def test_script_without_timeout_stalls_only_if_stopped() -> None:
    assert stall_after(3600.0, sample=RankSample(heartbeat=None)) is None
    stall = stall_after(2.0, sample=RankSample(heartbeat=None, state="T"))
    assert stall is not None and is_hang(stall)


def test_brief_stop_is_not_stall() -> None:
    """The rank stalls for 1.6 s, is stopped for 0.4 s and stalls again. Each period is counted separately."""
    timer = update_timer(None, RankSample(heartbeat=heartbeat()), 0.0)
    for state in "S" * 8 + "TT" + "S" * 8:
        timer = update_timer(timer, RankSample(heartbeat=heartbeat(), state=state), POLL_SECONDS)
        assert detect_stall(DEFAULT, timer) is None


def test_traced_rank_does_not_stall() -> None:
    assert stall_after(3600.0, sample=RankSample(heartbeat=heartbeat(), state="t")) is None


def test_paused_output_pauses_timer() -> None:
    """The rank may be blocked on a write. Its timer resumes when the output is read again."""
    timer = None
    for paused in [True] * 100 + [False] * 9:
        assert timer is None or detect_stall(DEFAULT, timer) is None
        timer = update_timer(timer, RankSample(heartbeat=heartbeat(), paused=paused), POLL_SECONDS)
    assert timer is not None and detect_stall(DEFAULT, timer) is not None


def test_starved_time_does_not_count() -> None:
    assert stall_after(3.0, sample=RankSample(heartbeat=heartbeat()), starved=1.5) is None
    assert stall_after(4.0, sample=RankSample(heartbeat=heartbeat()), starved=1.5) is not None


def test_agent_suspension_does_not_count() -> None:
    """The machine was suspended for an hour."""
    timer = update_timer(
        update_timer(None, RankSample(heartbeat=heartbeat()), 0.0), RankSample(heartbeat=heartbeat()), 3600.0
    )
    assert detect_stall(DEFAULT, timer) is None


def test_configured_timeout_applies_to_step_phases() -> None:
    policy = HangPolicy(timeout=5.0)
    for phase in (Phase.FORWARD, Phase.LOADING, Phase.UPDATING):
        assert stall_after(4.6, sample=RankSample(heartbeat=heartbeat(phase)), policy=policy) is None
        assert stall_after(5.0, sample=RankSample(heartbeat=heartbeat(phase)), policy=policy) is not None
    assert stall_after(60.0, sample=RankSample(heartbeat=heartbeat(durations=())), policy=policy) is None
    assert stall_after(60.0, sample=RankSample(heartbeat=heartbeat(Phase.SAVING)), policy=policy) is None
    slow = tuple(60.0 for _ in range(100))
    assert stall_after(5.0, sample=RankSample(heartbeat=heartbeat(durations=slow)), policy=policy) is not None, (
        "even if a step is longer"
    )


def log_normal(median: float, sigma: float) -> Callable[[random.Random], float]:
    return lambda rng: median * math.exp(sigma * rng.gauss(0.0, 1.0))


def with_outliers(median: float) -> Callable[[random.Random], float]:
    """Return a distribution in which one step in 200 takes four times as long, and one in 2,000 ten times."""

    def draw(rng: random.Random) -> float:
        factor = 10.0 if rng.random() < 1 / 2000 else 4.0 if rng.random() < 1 / 200 else 1.0
        return median * factor * math.exp(0.2 * rng.gauss(0.0, 1.0))

    return draw


STEPS = {
    "10 ms, log-normal": log_normal(0.01, 1.0),
    "0.5 s, log-normal": log_normal(0.5, 0.6),
    "1 s, log-normal": log_normal(1.0, 0.6),
    "0.1 s with hiccups": with_outliers(0.1),
    "10 ms, Pareto": lambda rng: 0.01 * rng.paretovariate(2.5),
}


@pytest.mark.parametrize("name", keep_first_in_ci(STEPS))
def test_heavy_tailed_steps_cause_no_false_alarm(name: str) -> None:
    rng, draw = random.Random(name), STEPS[name]
    ring: deque[float] = deque(maxlen=500)
    alarms = 0
    for step in range(100_000):
        seconds = draw(rng)
        if seconds > FLOOR_SECONDS - 2 * POLL_SECONDS:  # A shorter step cannot cause an alarm.
            sample = RankSample(heartbeat=heartbeat(step=step, durations=tuple(ring)))
            timer: StallTimer = update_timer(None, sample, 0.0)
            for _ in range(int(seconds / POLL_SECONDS)):
                timer = update_timer(timer, sample, POLL_SECONDS)
            alarms += detect_stall(DEFAULT, timer) is not None
        ring.append(seconds)
    assert alarms == 0


def test_slow_sync_point_is_not_hang() -> None:
    """With DiLoCo on a slow link, the preceding steps do not predict the duration of a sync point."""
    waiter = HeartbeatRecord(step=50, phase=Phase.EXCHANGING, since=1.0, timed=48, durations=(0.2,) * 48)
    sample = StallTimer(sample=RankSample(heartbeat=waiter), stalled_seconds=300.0)
    assert detect_stall(HangPolicy(), sample) is None
    late = replace(sample, stalled_seconds=1000.0)
    result = detect_stall(HangPolicy(), late)
    assert result is not None and result.is_waiting and not is_hung(HangPolicy(), result), (
        "others may be a thousand seconds behind"
    )


GPU = HangPolicy(spinning=True)


def find_hang_time(policy: HangPolicy, samples: Iterable[RankSample]) -> int | None:
    timer = None
    for index, sample in enumerate(samples):
        timer = update_timer(timer, sample, POLL_SECONDS)
        if (stall := detect_stall(policy, timer)) is not None and is_hung(policy, stall):
            return round(index * POLL_SECONDS)
    return None


@pytest.mark.parametrize("phase", [Phase.RENDEZVOUS, Phase.STATE_TRANSFER, Phase.BACKWARD])
def test_new_gpu_group_has_time_to_connect(phase: Phase) -> None:
    sample = RankSample(heartbeat=replace(heartbeat(phase), is_new_group=True))
    assert stall_after(299.0, sample=sample, policy=GPU) is None
    assert stall_after(301.0, sample=sample, policy=GPU) is not None


def test_forward_pass_behind_nccl_collective_is_not_hang() -> None:
    sample = RankSample(heartbeat=replace(heartbeat(), collective="nccl:broadcast (sequence number 3)"))
    assert find_hang_time(GPU, [sample] * 200) is None


@pytest.mark.parametrize(("bytes_per_sample", "hang_time"), [(2**20, None), (1000, 600)])
def test_save_is_hung_only_without_progress(bytes_per_sample: int, hang_time: int | None) -> None:
    samples = (RankSample(heartbeat=heartbeat(Phase.SAVING), io_bytes=i * bytes_per_sample) for i in range(4000))
    assert find_hang_time(DEFAULT, samples) == hang_time


@pytest.mark.parametrize("phase", [Phase.SAVING, Phase.REPORTING])
def test_rank_waits_while_peer_saves(phase: Phase) -> None:
    stall = Stall(step=1, phase=phase, seconds=5000.0)
    assert not is_hung(DEFAULT, stall, seconds_since_transfer=60.0)
    assert is_hung(DEFAULT, stall, seconds_since_transfer=700.0)


def test_transfer_time_counts_with_each_chunk() -> None:
    sending = heartbeat(Phase.STATE_TRANSFER)
    timer = StallTimer(sample=RankSample(heartbeat=sending), stalled_seconds=2.0)
    assert measure_transfer(timer, timer.sample, 0.5) == 0
    assert measure_transfer(timer, RankSample(heartbeat=replace(sending, since=3.5)), 0.5) == 2.5
