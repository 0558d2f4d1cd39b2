"""The arithmetic of the benchmark on one GPU."""

from itertools import accumulate

import pytest

from benchmarks.gpu.analysis import compute_kill_cost, compute_mean_step, compute_save_cost
from benchmarks.recovery.step_log import StepRecord


def log_steps(first_step, ends, pid=1):
    return [StepRecord(step, 0, 1, pid, at * 10**9, "-", (0,)) for step, at in enumerate(ends, first_step)]


def test_save_costs_what_exceeds_the_median_step():
    records = log_steps(1, accumulate([0, 4, 2, 1, 1, 1, 5, 1, 1, 1, 1]))
    assert (compute_mean_step(records), compute_save_cost(records, saves=2)) == (1.8, 4)


def test_kill_costs_the_restart_and_the_repeated_steps():
    before = log_steps(1, range(1, 6))
    assert compute_kill_cost(before + log_steps(4, [16, 17], pid=2), 1, 1) is None
    assert compute_kill_cost(before + log_steps(4, [16, 17, 18], pid=2), 1, 1) == 12
    with pytest.raises(ValueError, match="started over"):
        compute_kill_cost(before + log_steps(1, [16], pid=2), 1, 1)
