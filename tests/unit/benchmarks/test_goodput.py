"""The arithmetic of `goodput_under_faults`."""

from dataclasses import asdict
from itertools import accumulate, pairwise

import pytest

from benchmarks.goodput import report
from benchmarks.goodput.analysis import Counts, count_steps, draw_kills, estimate_save, model_steps_per_hour
from benchmarks.recovery.step_log import StepRecord

SECOND = 10**9


def log_steps(steps, start, pid=1, ranks=2):
    """Return the records of steps that take one second each."""
    return [
        StepRecord(step, rank, ranks, pid + rank, at * SECOND, "-", (0,))
        for at, step in enumerate(steps, start)
        for rank in range(ranks)
    ]


def test_kills_are_seeded_and_leave_time_to_recover():
    segments = draw_kills(0, 1200, 10, 4)
    assert segments == draw_kills(0, 1200, 10, 4) != draw_kills(1, 1200, 10, 4)
    assert sum(map(len, segments)) == 10
    assert all(b - a >= 30 for kills in segments for a, b in pairwise([*(at for at, _ in kills), 300]))


def test_repeated_steps_are_not_useful():
    records = log_steps(range(1, 6), start=1) + log_steps(range(2, 12), start=9, pid=3)
    counts = count_steps(records, 2 * SECOND, 15 * SECOND, kills=1)
    assert (counts.useful, counts.repeated, counts.step_seconds, counts.seconds_per_kill) == (6, 4, 1, 7)


def test_step_without_a_rank_counts_half():
    records = log_steps([1, 2], start=1) + log_steps([3, 4, 5], start=3, ranks=1) + log_steps([6], start=6)
    assert count_steps(records, SECOND, 6 * SECOND, kills=1).useful == 3.5


def test_cost_of_a_save_includes_slower_steps():
    ends = accumulate([3, 2, 1, 1, 1, 1] * 5)
    records = [record for step, at in enumerate(ends, 1) for record in log_steps([step], at)]
    assert estimate_save(records, 6) == (1, 3)


@pytest.mark.parametrize("save_seconds", [0, 0.5])
def test_model_matches_a_run_that_repeats_half_intervals(save_seconds):
    counts = Counts(seconds=1200, kills=10, useful=1100, repeated=40, steady_steps=1, steady_seconds=1)
    assert model_steps_per_hour(counts, save_seconds, lambda _: 8, 30) == counts.steps_per_hour
    assert model_steps_per_hour(counts, save_seconds, lambda _: 8, 60) == 3000


@pytest.mark.parametrize(("ours", "tuned", "met"), [(92, 91, True), (92, 93, False), (89, 80, False)])
def test_target_needs_more_steps_than_tuned_torchrun(ours, tuned, met):
    steps = {report.REFERENCE: 100, report.OURS: ours, report.TUNED: tuned, report.TORCHFT: 95}
    samples = [{"arm": arm, "counts": asdict(Counts(seconds=60, useful=useful))} for arm, useful in steps.items()]
    assert report.summarize({"samples": samples}).met == met
