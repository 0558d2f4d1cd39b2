from dataclasses import replace

import pytest

from benchmarks.faults.outcomes import Outcome, compute_targets, format_page, list_problems, measure_steps
from benchmarks.faults.runner import OutcomeStore
from benchmarks.recovery.step_log import StepRecord

GOOD = Outcome(state="Succeeded", has_occurred=True, has_same_weights=True, has_snapshot=True, longest_pause=144.0)


def build_records(*steps):
    return [StepRecord(step, 0, 1, 1, seconds * 10**9, "", ()) for step, seconds in steps]


def test_pause_lasts_until_a_new_step():
    measured = measure_steps(build_records((1, 1), (2, 2), (3, 3), (2, 100), (3, 101), (4, 102)), fault_step=3)
    assert (measured["longest_pause"], measured["lost_seconds"], measured["repeated_steps"]) == (99, 98, 2)
    assert not measured["has_started_over"]


def test_repeated_first_step_is_a_start_over():
    assert measure_steps(build_records((1, 1), (2, 2), (1, 9)), fault_step=2)["has_started_over"]


@pytest.mark.parametrize(
    ("name", "change", "problems"),
    [
        ("loop/hang", {"interventions": 3}, []),
        ("loop/hang", {"has_occurred": False}, ["invalid, because nothing occurred"]),
        ("loop/hang", {"has_same_weights": False}, ["other weights"]),
        ("loop/hang", {"slowdown": 2.0}, ["stayed slow"]),
        ("healthy/a", {"interventions": 1}, []),
        ("healthy/a", {"interventions": 2}, ["repeated interventions"]),
        ("healthy/a", {"node_failures": [("node-1", "Suspected")]}, ["blamed a node"]),
        ("healthy/a", {"state": "Failed", "has_same_weights": False}, ["ended as Failed"]),
    ],
)
def test_problems_are_listed(name, change, problems):
    assert list_problems(name, replace(GOOD, **change)) == problems


def test_targets_count_problems():
    outcomes = {"trainer/hang": GOOD, "loop/hang": Outcome(state="Failed"), "healthy/a": replace(GOOD, interventions=2)}
    values = {name: result.value for name, result in compute_targets(outcomes).items()}
    assert values == {"healed_share": 0.5, "false_actions": 1}
    assert "| loop/hang | ended as Failed |" in format_page(outcomes)


def test_resumed_run_keeps_failed_jobs(tmp_path):
    path, runs = tmp_path / "faults.json", dict.fromkeys(("loop/hang", "loop/drain"))
    OutcomeStore(path, resume=False).add("loop/hang", replace(GOOD, state="Failed"))
    resumed = OutcomeStore(path, resume=True)
    assert resumed.outcomes["loop/hang"].state == "Failed"
    assert list(resumed.select_missing(runs)) == ["loop/drain"]
    assert OutcomeStore(path, resume=False).select_missing(runs) == runs
