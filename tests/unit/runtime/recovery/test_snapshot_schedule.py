"""Tests the measured cost of snapshots, the default time between them, and when they block."""

import pytest

from disttrain_runtime.recovery.snapshots.schedule import (
    RETRY_SNAPSHOTS,
    Blocker,
    CopyMode,
    CostMeter,
    SnapshotHistory,
    choose_interval,
)


@pytest.mark.parametrize(
    ("fields", "seconds"),
    [
        ({}, 100),
        ({"blocking_costs": (0.5, 9.0, 0.5)}, 100),
        ({"failures": 1, "trained_seconds": 86400}, 100),
        ({"failures": 10, "trained_seconds": 940}, 10),
        ({"transfer_seconds": 80}, 160),
        ({"blocking_costs": ()}, 0),
    ],
    ids=["half a percent", "outlier", "rare failures", "frequent failures", "slow transfer", "first"],
)
def test_interval(fields: dict, seconds: float) -> None:
    history = SnapshotHistory(**{"blocking_costs": (0.5, 0.5, 0.5), **fields})
    assert choose_interval(history, is_blocking=True) == pytest.approx(seconds)


@pytest.mark.parametrize(("hours", "seconds"), [(0.1, 100), (1, 147), (24, 500), (2400, 500)])
def test_interval_grows_without_failures(hours: float, seconds: float) -> None:
    history = SnapshotHistory(blocking_costs=(0.5,) * 3).add_training(3600 * hours)
    assert choose_interval(history, is_blocking=True) == pytest.approx(seconds, abs=0.5)


def test_failure_shortens_the_interval_until_the_job_is_quiet_again() -> None:
    history = SnapshotHistory(blocking_costs=(0.5,) * 3).add_training(7 * 86400).add_failure()
    assert choose_interval(history, is_blocking=True) == pytest.approx(100)
    assert choose_interval(history.add_training(86400), is_blocking=True) == pytest.approx(500)


def test_failing_job_keeps_a_short_interval() -> None:
    history = SnapshotHistory(blocking_costs=(0.5,) * 3)
    for _ in range(10):
        history = history.add_training(85).add_failure()
    assert choose_interval(history.add_training(90), is_blocking=True) == pytest.approx(10)


@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.parametrize(("costs", "seconds"), [((1.7,), 17), ((1.7, 0.02), 1), ((1.7, 0.02, 0.03), 6)])
def test_slow_first_snapshot_does_not_set_the_interval(costs: tuple, seconds: float, is_blocking: bool) -> None:
    history = SnapshotHistory(blocking_costs=costs, background_costs=costs)
    assert choose_interval(history, is_blocking=is_blocking) == pytest.approx(seconds)


@pytest.mark.parametrize(("costs", "generations", "seconds"), [((), 2, 10), ((0.1,) * 3, 2, 20), ((0.1,) * 3, 1, 40)])
def test_interval_in_the_background(costs: tuple, generations: int, seconds: float) -> None:
    history = SnapshotHistory(blocking_costs=(1.0,), background_costs=costs, transfer_seconds=2)
    assert choose_interval(history, is_blocking=False, generations=generations) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("steps", "waited", "cost"),
    [((1.0, 1.0, 1.0), 0, 0.1), ((1.2, 1.1, 1.1), 0, 0.5), ((0.9, 1.0, 1.0), 0.2, 0.3), ((1.0, 60.0, 1.0), 0, 2.1)],
    ids=["free", "slower steps", "wait", "evaluation"],
)
def test_cost_includes_slower_steps(steps: tuple, waited: float, cost: float) -> None:
    meter = CostMeter()
    meter.history = SnapshotHistory(transfer_seconds=2)
    for seconds in (1.0, 30.0, 1.0):
        meter.add_step(seconds, is_busy=False)
    meter.add_snapshot(0.1, is_blocking=False, is_busy=True)
    meter.add_wait(waited)
    for index, seconds in enumerate((*steps, 5.0)):
        meter.add_step(seconds, is_busy=index == 0)
    assert meter.history.background_costs == pytest.approx([cost])


@pytest.mark.parametrize(("costs", "is_cheaper"), [((2, 2), False), ((2, 0.5, 2), True), ((2, 0.5, 0.5), False)])
def test_blocking_is_cheaper(costs: tuple, is_cheaper: bool) -> None:
    assert SnapshotHistory(blocking_costs=(1.0,), background_costs=costs).is_blocking_cheaper == is_cheaper


def count_blocking(mode: CopyMode) -> int:
    count = 0
    while mode.is_blocking and count < 99:
        mode.add_blocking()
        count += 1
    return count


@pytest.mark.parametrize(
    ("outcomes", "counts"),
    [
        ([(Blocker.NONE, False)], [0]),
        ([(Blocker.NONE, True), (Blocker.NONE, False), (Blocker.NONE, True)], [1, 0, 1]),
        ([(Blocker.NONE, True)] * 3, [1, RETRY_SNAPSHOTS, 1]),
        ([(Blocker.EARLY_CHANGES, False)] * 2, [0, RETRY_SNAPSHOTS]),
        ([(Blocker.COST, False)], [RETRY_SNAPSHOTS]),
        ([(Blocker.ERROR, True)], [99]),
    ],
    ids=["kept", "single discards", "discards in a row", "waits", "cost", "error"],
)
def test_blocking_snapshots_after_a_copy(outcomes: list, counts: list) -> None:
    mode, found = CopyMode(), []
    for blocker, is_discarded in outcomes:
        mode.add_background(blocker, is_discarded=is_discarded)
        found.append(count_blocking(mode))
    assert found == counts


def test_transfer_on_a_shared_link_is_measured():
    """Steps take 4 s, and 5 s more if a snapshot uses their link. The first one also pays for the start."""
    meter, steps, elapsed, seconds = CostMeter(), [], 0, 12
    meter.history = SnapshotHistory(transfer_seconds=5)
    for step in range(1, 200):
        meter.add_step(seconds, is_busy=False)
        elapsed, seconds = elapsed + seconds, 4
        if step == 1 or elapsed >= choose_interval(meter.history, is_blocking=False, has_baseline=meter.has_baseline):
            meter.add_snapshot(1 if step == 1 else 0.05, is_blocking=step == 1, is_busy=True)
            steps.append(step)
            elapsed, seconds = 0, 9
    assert steps == [1, 5, 17, 79] and meter.history.background_costs == (5.05,) * 3
