"""Tests the limits of a task's ranks and the diagnostics of a pause, on simulated samples."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from disttrain_contract.stall import PendingCollective, Phase, Severity, Stall
from disttrain_runtime.agent.watchdog.detection import (
    HangPolicy,
    build_diagnostics,
    detect_stall,
    is_waiting,
    needs_early_dump,
)
from disttrain_runtime.agent.watchdog.timers import (
    PAUSED_OUTPUT_SECONDS,
    POLL_SECONDS,
    RankSample,
    StallTimer,
    TreeUsage,
    measure_transfer,
    update_timer,
)
from disttrain_runtime.rank.heartbeat import HeartbeatRecord

DEFAULT, TIMEOUT, GPU = HangPolicy(), HangPolicy(timeout=2.0), HangPolicy(spinning=True)
FAST = (0.01,) * 100
"""Step durations of 10 ms."""
ALL_REDUCE = PendingCollective(operation="nccl:all_reduce", number=3, group="a")


def heartbeat(phase: Phase = Phase.FORWARD, durations: tuple[float, ...] = FAST, **fields: object) -> HeartbeatRecord:
    return replace(
        HeartbeatRecord(step=41, phase=phase, since=1.0, timed=len(durations), durations=durations), **fields
    )


def wait(
    seconds: float,
    record: HeartbeatRecord | None,
    *,
    cpu: float = 0.0,
    starved: float = 0.0,
    timer: StallTimer | None = None,
    **fields: object,
) -> StallTimer:
    """Return the timer of a rank without progress that uses, and is starved for, these fractions of a core."""
    timer = timer or update_timer(None, replace(RankSample(heartbeat=record), **fields), 0.0)
    for _ in range(round(seconds / POLL_SECONDS)):
        used = timer.sample.cpu_seconds + cpu * POLL_SECONDS
        waited = timer.sample.starved_seconds + starved * POLL_SECONDS
        sample = RankSample(
            heartbeat=record, cpu_seconds=used, starved_seconds=waited, usage=TreeUsage(cpu_seconds=used)
        )
        timer = update_timer(timer, replace(sample, **fields), POLL_SECONDS)
    return timer


def find_stall(policy: HangPolicy, timer: StallTimer) -> Stall:
    stall = detect_stall(policy, timer)
    assert stall is not None
    return stall


def is_overdue(policy: HangPolicy, timer: StallTimer) -> bool:
    stall = detect_stall(policy, timer)
    return stall is not None and stall.severity is not Severity.WARNING


NEW_GROUP = {"is_new_group": True}
LIMITS = {
    "idle": (DEFAULT, heartbeat(), 0.0, 120),
    "late loader": (DEFAULT, heartbeat(Phase.LOADING), 0.0, 120),
    "waiting": (DEFAULT, heartbeat(Phase.BACKWARD), 0.0, 120),
    "spinning in a wait": (GPU, heartbeat(Phase.UPDATING, collective=ALL_REDUCE), 1.0, 120),
    "first step": (DEFAULT, heartbeat(durations=(), step=0), 0.0, 120),
    "slow steps": (DEFAULT, heartbeat(durations=(100.0,)), 0.0, 300),
    "busy": (DEFAULT, heartbeat(), 1.0, 600),
    "busy in backward": (DEFAULT, heartbeat(Phase.BACKWARD), 1.0, 600),
    "saving": (DEFAULT, heartbeat(Phase.SAVING), 0.0, 600),
    "busy callback": (DEFAULT, heartbeat(Phase.BETWEEN_STEPS), 1.0, 3600),
    "rendezvous": (DEFAULT, heartbeat(Phase.RENDEZVOUS), 0.0, 30),
    "transfer": (DEFAULT, heartbeat(Phase.STATE_TRANSFER), 0.0, 30),
    "loading received state": (DEFAULT, heartbeat(Phase.STATE_TRANSFER), 1.0, 600),
    "NCCL connects": (GPU, heartbeat(Phase.RENDEZVOUS, **NEW_GROUP), 0.0, 300),
    "NCCL connects in a step": (GPU, heartbeat(Phase.BACKWARD, **NEW_GROUP), 0.0, 300),
    "store is unreachable": (GPU, heartbeat(Phase.RENDEZVOUS, is_at_store=True, **NEW_GROUP), 0.0, 30),
    "timeout": (TIMEOUT, heartbeat(), 1.0, 2),
    "timeout below a step": (TIMEOUT, heartbeat(durations=(60.0,)), 0.0, 2),
    "timeout in the first steps": (TIMEOUT, heartbeat(durations=()), 0.0, 120),
    "timeout in an evaluation": (TIMEOUT, heartbeat(Phase.EVALUATING), 0.0, 120),
    "timeout at a sync point": (TIMEOUT, heartbeat(Phase.EXCHANGING), 0.0, 120),
    "long timeout in a save": (HangPolicy(timeout=900.0), heartbeat(Phase.SAVING), 0.0, 900),
}


@pytest.mark.parametrize("name", LIMITS)
def test_limit_for_hang(name: str) -> None:
    policy, record, cpu, limit = LIMITS[name]
    before = wait(limit - 1, record, cpu=cpu)
    assert not is_overdue(policy, before) and is_overdue(policy, wait(2, record, cpu=cpu, timer=before))


@pytest.mark.parametrize("phase", [Phase.LOADING, Phase.FORWARD, Phase.BACKWARD, Phase.UPDATING])
def test_short_stall_is_not_reported(phase: Phase) -> None:
    """A retry of InfiniBand takes 4 s."""
    assert detect_stall(GPU, wait(29, heartbeat(phase), cpu=1.0)) is None
    assert find_stall(GPU, wait(31, heartbeat(phase), cpu=1.0)).severity is Severity.WARNING


@pytest.mark.parametrize(
    "record", [heartbeat(Phase.BETWEEN_STEPS), heartbeat(Phase.EVALUATING), heartbeat(durations=(60.0,))]
)
def test_long_computation_causes_no_warning(record: HeartbeatRecord) -> None:
    assert detect_stall(DEFAULT, wait(100, record, cpu=1.0)) is None


@pytest.mark.parametrize("cpu", [0.0, 1.0])
def test_set_up_has_no_limit(cpu: float) -> None:
    assert detect_stall(TIMEOUT, wait(700, heartbeat(Phase.STARTING, (), step=0), cpu=cpu)) is None


def test_progress_resets_timer() -> None:
    timer = None
    for phase in (Phase.FORWARD, Phase.BACKWARD) * 10:
        timer = wait(1.6, heartbeat(phase), timer=timer)
        assert detect_stall(TIMEOUT, timer) is None


@pytest.mark.parametrize(
    ("policy", "record", "cpu", "severity"),
    [
        (TIMEOUT, heartbeat(), 0.0, Severity.HUNG),
        (TIMEOUT, heartbeat(Phase.BACKWARD), 0.0, Severity.OVERDUE),
        (TIMEOUT, heartbeat(Phase.BACKWARD), 1.0, Severity.HUNG),
        (replace(TIMEOUT, spinning=True), heartbeat(Phase.BACKWARD), 1.0, Severity.OVERDUE),
        (replace(TIMEOUT, spinning=True), heartbeat(collective=ALL_REDUCE), 1.0, Severity.OVERDUE),
    ],
    ids=["idle", "waiting", "busy in backward", "spinning in backward", "behind a collective"],
)
def test_timeout_blames_only_rank_that_does_not_wait(
    policy: HangPolicy, record: HeartbeatRecord, cpu: float, severity: Severity
) -> None:
    assert find_stall(policy, wait(3, record, cpu=cpu)).severity is severity


@pytest.mark.parametrize(("timeout", "step", "seconds"), [(None, 0.01, 1.2), (None, 60.0, 121), (10.0, 2.0, 6.2)])
def test_early_dump_precedes_report_of_hung_peer(timeout: float | None, step: float, seconds: float) -> None:
    record, policy = heartbeat(Phase.BACKWARD, (step,) * 9), HangPolicy(timeout=timeout)
    assert [needs_early_dump(policy, {0: wait(share * seconds, record)}) for share in (0.8, 1)] == [False, True]


def test_paused_output_is_excused_for_limited_time() -> None:
    timer = wait(PAUSED_OUTPUT_SECONDS - 1, heartbeat(), paused=True)
    assert detect_stall(TIMEOUT, timer) is None
    assert is_overdue(TIMEOUT, wait(4, heartbeat(), paused=True, timer=timer))
    assert is_overdue(TIMEOUT, wait(2.2, heartbeat(), timer=timer)), "the output is read again"


def test_rank_is_waiting_after_five_seconds() -> None:
    assert is_waiting(DEFAULT, wait(5.2, heartbeat(Phase.RENDEZVOUS)))
    assert is_waiting(DEFAULT, wait(4, heartbeat(Phase.RENDEZVOUS))) is False, "the wait is too short"
    assert is_waiting(DEFAULT, wait(6, heartbeat(Phase.FORWARD))) is False
    assert is_waiting(DEFAULT, wait(6, heartbeat(Phase.BACKWARD), cpu=1.0)) is False, "a long backward pass"
    assert is_waiting(DEFAULT, wait(60, None)) is None
    assert is_waiting(DEFAULT, wait(6, heartbeat(Phase.SAVING))) is None, "for the volume, or for a peer's files"
    assert is_waiting(DEFAULT, wait(6, heartbeat(Phase.SAVING), cpu=1.0)) is False


@pytest.mark.parametrize("record", [None, *map(heartbeat, Phase)])
def test_stopped_rank_is_hung_in_any_phase(record: HeartbeatRecord | None) -> None:
    assert detect_stall(DEFAULT, wait(1.4, record, state="T")) is None
    stall = find_stall(DEFAULT, wait(1.8, record, state="T"))
    assert stall.stopped and stall.severity is Severity.HUNG


def test_brief_stop_is_not_stall() -> None:
    assert detect_stall(DEFAULT, wait(0.4, heartbeat(), state="T", timer=wait(20, heartbeat()))) is None


def test_traced_rank_does_not_stall() -> None:
    assert detect_stall(TIMEOUT, wait(60, heartbeat(), state="t")) is None


def test_starved_time_does_not_count() -> None:
    assert [is_overdue(TIMEOUT, wait(seconds, heartbeat(), starved=0.5)) for seconds in (3, 5)] == [False, True]


def test_agent_suspension_does_not_count() -> None:
    """The machine was suspended for an hour."""
    assert detect_stall(TIMEOUT, update_timer(wait(0, heartbeat()), RankSample(heartbeat=heartbeat()), 3600.0)) is None


def find_hang_time(policy: HangPolicy, samples: Iterable[RankSample]) -> int | None:
    timer = None
    for index, sample in enumerate(samples):
        timer = update_timer(timer, sample, POLL_SECONDS)
        if is_overdue(policy, timer):
            return round(index * POLL_SECONDS)
    return None


@pytest.mark.parametrize(("bytes_per_sample", "hang_time"), [(2**20, None), (1000, 600)])
def test_save_is_hung_only_without_progress(bytes_per_sample: int, hang_time: int | None) -> None:
    samples = (RankSample(heartbeat=heartbeat(Phase.SAVING), io_bytes=i * bytes_per_sample) for i in range(4000))
    assert find_hang_time(DEFAULT, samples) == hang_time


def test_slow_sync_point_is_not_hang() -> None:
    """With DiLoCo on a slow link, the preceding steps do not predict the duration of a sync point."""
    samples = (RankSample(heartbeat=heartbeat(Phase.EXCHANGING), has_traffic=i % 40 == 0) for i in range(5000))
    assert find_hang_time(TIMEOUT, samples) is None


@pytest.mark.parametrize(
    ("policy", "second", "is_blocked"),
    [
        (DEFAULT, {"collective": ALL_REDUCE}, True),
        (DEFAULT, {}, False),
        (DEFAULT, {"collective": replace(ALL_REDUCE, is_p2p=True)}, False),
        (GPU, {"collective": ALL_REDUCE, **NEW_GROUP}, False),
    ],
    ids=["both wait", "one is absent", "one receives", "NCCL may connect"],
)
def test_pod_is_blocked_if_all_ranks_are(policy: HangPolicy, second: dict[str, object], is_blocked: bool) -> None:
    timers = {4: wait(20, heartbeat(collective=ALL_REDUCE)), 5: wait(20, heartbeat(**second))}
    diagnostics = build_diagnostics(policy, timers, {4: "train.py:9"}, ())
    assert diagnostics is not None and diagnostics.is_blocked == is_blocked
    assert diagnostics.collectives == (replace(ALL_REDUCE, rank=4, location="train.py:9"),)


def test_next_collective_restarts_the_time() -> None:
    timer = wait(
        1, heartbeat(collective=replace(ALL_REDUCE, number=4)), timer=wait(40, heartbeat(collective=ALL_REDUCE))
    )
    diagnostics = build_diagnostics(DEFAULT, {0: timer}, {}, ())
    assert diagnostics is not None and diagnostics.seconds < 6


def test_old_answer_is_no_fact() -> None:
    assert (
        build_diagnostics(DEFAULT, {0: wait(40, heartbeat(collective=ALL_REDUCE), is_unresponsive=True)}, {}, ())
        is None
    )


def test_transfer_time_counts_with_each_chunk() -> None:
    sending = heartbeat(Phase.STATE_TRANSFER)
    timer = StallTimer(sample=RankSample(heartbeat=sending), stalled_seconds=2.0)
    assert measure_transfer(timer, timer.sample, 0.5) == 0
    assert measure_transfer(timer, RankSample(heartbeat=replace(sending, since=3.5)), 0.5) == 2.5
