"""The statistics and verdicts of the strategies benchmark."""

from __future__ import annotations

from typing import Any

import pytest

from benchmarks.strategies import report
from benchmarks.strategies.ratio import ratio, ratio_with_confidence

COUNTS = {"ranks": 3, "ours_bytes": 101.0, "formula_bytes": 100.0, "ours_megabytes": 39.4, "bare_megabytes": 37.0}
INTERVAL = {"low": 0.9, "median": 1.0, "high": 1.1}
TIMING = {"ours_seconds": 0.02, "bare_seconds": 0.019, "ratio": INTERVAL, "cpu_ratio": INTERVAL}
PASS, MISS = report.verdict(True), report.verdict(False)


def points(*accuracies: float) -> list[dict[str, Any]]:
    return [{"step": 16 * i, "seconds": 2.0 * i, "accuracy": a} for i, a in enumerate(accuracies)]


def link_run(predicted_seconds: float, *accuracies: float) -> dict[str, Any]:
    curve = points(*accuracies)
    arrivals = [report.seconds_to_target(curve, 0.95)]
    return {"points": curve, "arrivals": arrivals, "theory_seconds": predicted_seconds, "bytes": 4.5e6, "load": 4.04}


def link_table(runs: dict[str, Any]) -> str:
    return report.link({"megabits": 100, "rtt_ms": 41.2, "ranks": 4, "target": 0.95, "compute_ms": 20.0, "runs": runs})


def verdicts(line: str) -> list[str]:
    return [cell.strip() for cell in line.split("|") if cell.strip() in (PASS, MISS)]


LINK_RUNS = {
    "bare DDP": link_run(0.6, 0.1, 0.5, 0.96, 0.97),
    "fast": link_run(0.3, 0.1, 0.96, 0.97),
    "diverged": link_run(0.2, 0.1, 0.5),
    "slow": link_run(0.7, 0.1, 0.5, 0.94, 0.96, 0.96),
}


def test_traffic_and_step_time_are_checked_against_their_tolerances() -> None:
    within = {"counts": COUNTS, "race": TIMING}
    outside = {"counts": COUNTS | {"ours_bytes": 97.9}, "race": TIMING | {"ratio": INTERVAL | {"median": 0.97}}}
    lines = report.strategies({"allReduce": within, "topK": outside}).splitlines()[2:]
    assert [verdicts(line) for line in lines] == [[PASS, PASS], [MISS, MISS]]


def test_idle_time_may_deviate_by_five_points() -> None:
    pipeline = {"schedule": "1f1b", "stages": 4, "microbatches": 8, "formula": 0.27}
    lines = report.bubbles([pipeline | {"measured": 0.31}, pipeline | {"measured": 0.21}]).splitlines()[2:]
    assert [verdicts(line) for line in lines] == [[PASS], [MISS]]


def test_all_lines_have_the_same_number_of_cells() -> None:
    strategies = report.strategies({"a": {}, "b": {"counts": COUNTS, "race": TIMING}})
    for table in (strategies, link_table(LINK_RUNS), link_table({"fast": LINK_RUNS["fast"]})):
        assert len({line.count("|") for line in table.splitlines()}) == 1, table


def test_target_needs_two_consecutive_points() -> None:
    reached = report.first_point_at_target(points(0.1, 0.96, 0.9, 0.97, 0.98), 0.95)
    assert reached is not None and reached["step"] == 48
    assert report.first_point_at_target(points(0.1, 0.96, 0.9, 0.97), 0.95) is None


def test_only_predicted_wins_get_a_verdict() -> None:
    assert [verdicts(line) for line in link_table(LINK_RUNS).splitlines()[2:]] == [[], [PASS], [MISS], []]
    assert report.compare_to_reference(LINK_RUNS["fast"], LINK_RUNS["bare DDP"], 0.95) == (0.5, 2.0)


def test_speedup_below_the_margin_is_a_miss() -> None:
    reference, fast = link_run(0.6, 0.1, 0.96, 0.97), link_run(0.1, 0.1, 0.96, 0.97)
    fast["points"][1]["seconds"] = 1.9
    assert verdicts(link_table({"bare DDP": reference, "fast": fast}).splitlines()[-1]) == [MISS]


def test_median_run_sorts_unfinished_runs_last() -> None:
    early, late, never = points(0.1, 0.96, 0.97), points(0.1, 0.5, 0.96, 0.97), points(0.1, 0.5)
    assert report.median_run([never, late, early], 0.95) is late
    assert report.median_run([never, never, early], 0.95) is never


def test_no_results_give_an_empty_table() -> None:
    assert report.table({"rows": {}}) == "\n"


def test_ratio_is_computed_per_pair() -> None:
    assert ratio([1.0, 3.0, 1.0], [2.0, 6.0, 2.0]) == {"low": 0.5, "median": 0.5, "high": 0.5}
    assert ratio([1.0, 1.0, 1.0], [1.0, 2.0, 4.0])["median"] == pytest.approx(0.5)


def test_confidence_interval_matches_binomial_tables() -> None:
    for pairs, low, high in ((15, 4, 12), (100, 40, 61)):
        interval = ratio_with_confidence([float(n) for n in range(1, pairs + 1)], [1.0] * pairs)
        assert interval == {"low": low, "median": (pairs + 1) / 2, "high": high}
