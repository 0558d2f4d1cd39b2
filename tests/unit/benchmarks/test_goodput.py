"""The arithmetic of the goodput benchmark."""

import argparse
from dataclasses import asdict
from itertools import accumulate, pairwise

import pytest

from benchmarks import targets
from benchmarks.goodput import report
from benchmarks.goodput.__main__ import FULL_RUN, plan_jobs
from benchmarks.goodput.analysis import Counts, count_steps, draw_kills, estimate_update, list_pauses
from benchmarks.recovery.step_log import StepRecord
from benchmarks.scripts import parts
from benchmarks.scripts.parts import select_parts

SECOND = 10**9


def log_steps(steps, start, pid=1, ranks=2):
    """Return the records of steps that take one second each."""
    return [
        StepRecord(step, rank, ranks, pid + rank, at * SECOND, "-", (0,))
        for at, step in enumerate(steps, start)
        for rank in range(ranks)
    ]


def build_job(useful=100, seconds=100, update=0.2, **fields):
    counts = Counts(seconds=seconds, useful=useful, repeated=0, steady_steps=useful, steady_seconds=seconds)
    defaults = {"commit": "abc", "has_undisturbed_weights": True, "kills": []}
    return defaults | {"counts": asdict(counts), "update_seconds": update} | fields


def test_kills_are_seeded_and_leave_time_to_recover():
    kills = draw_kills(0, 1200, 10)
    assert kills == draw_kills(0, 1200, 10) != draw_kills(1, 1200, 10)
    assert len(kills) == 10
    assert all(b - a >= 30 for a, b in pairwise([*(at for at, _ in kills), 1200]))


def test_repeated_steps_are_not_useful():
    records = log_steps(range(1, 6), start=1) + log_steps(range(2, 12), start=9, pid=3)
    counts = count_steps(records, 2 * SECOND, 15 * SECOND)
    assert (counts.useful, counts.repeated, counts.step_seconds) == (6, 4, 1)
    assert counts.divide_lost_time(1) == (3, 4, 0)
    assert counts.divide_lost_time(0.5) == (3.5, 2, 4.5)


def test_step_without_a_rank_counts_half():
    records = log_steps([1, 2], start=1) + log_steps([3, 4, 5], start=3, ranks=1) + log_steps([6], start=6)
    assert count_steps(records, SECOND, 6 * SECOND).useful == 3.5


def test_pause_includes_the_saved_step_and_slower_steps():
    steps = [1] * 5 + [9, 1, 1, 1, 1, 1] + [2, 3, 2, 1, 1, 1] * 2
    assert list_pauses(dict(enumerate(accumulate(steps), 1)), 6, skipped=1) == [(4, 1), (4, 1)]


def test_update_time_follows_drift_but_not_background_work():
    assert estimate_update([1, 5] * 20 + [2, 5] * 20) == 1.5


def test_targets_appear_with_their_jobs():
    results = {"disttrain": build_job(useful=96)}
    assert report.summarize(results) is None
    results["quiet-torchrun-1"] = build_job()
    assert report.summarize(results) is None
    results["tuned-torchrun"] = build_job(useful=92)
    assert report.summarize(results).value == pytest.approx(0.5)
    assert "| disttrain | 0 | 4 s | 0 s | 0 s | 4 s | 96.0 % |" in report.format_losses(results)


@pytest.mark.parametrize(("update", "share"), [(0.45, 1), (0.2, 0.8)], ids=["slower machine", "slower system"])
def test_only_a_slower_update_is_adjusted(update, share):
    results = {"quiet-torchrun-1": build_job(), "disttrain": build_job(useful=80, update=update)}
    assert report.compare_job(results, "disttrain").share == pytest.approx(share)


def test_systems_get_the_same_kills():
    jobs = plan_jobs(FULL_RUN)
    assert jobs["disttrain"].kills == jobs["tuned-torchrun"].kills == jobs["torchft"].kills == draw_kills(0, 360, 3)


def test_jobs_are_selected_by_pattern():
    jobs = plan_jobs(FULL_RUN)
    assert select_parts(jobs, ["disttrain", "quiet-*-[12]"], ["quiet-torchrun-1"]) == ["disttrain", "quiet-torchrun-2"]
    with pytest.raises(SystemExit, match="No part is named 'ours'"):
        select_parts(jobs, ["ours"], [])


def test_measurement_continues_only_with_the_same_settings(tmp_path, monkeypatch):
    monkeypatch.setattr(parts, "BUILD", tmp_path)

    def load(size, resume):
        options = argparse.Namespace(resume=resume, only=None)
        return parts.StoredParts("trial", {"size": size}, options, is_full_run=False)

    load(1, resume=False).store("a", {"seconds": 3})
    assert load(1, resume=True).select("ab") == ["b"]
    assert load(2, resume=True).results == load(1, resume=False).results == {}


def test_pages_have_the_recorded_results():
    assert report.format_losses(report.read_recorded_results()) in targets.PAGE.read_text()
