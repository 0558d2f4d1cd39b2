from dataclasses import replace

import pytest

from benchmarks.no_harm.compare import Outcome, list_findings

SAMPLE = {"activations": 0, "parameters": 0, "tensors": 0, "threads": 0, "memory_mib": 0, "step_ms": 10}


def build_outcome(series="epochs", name="threads", values=(0,) * 7, weights="a"):
    samples = dict.fromkeys(("epochs", "returns", "calls"), [SAMPLE] * 7)
    samples |= {series: [SAMPLE | {name: value} for value in values], "weights": [weights]}
    return Outcome(ranks=[samples], files={"a": "1", "b": "2"})


@pytest.mark.parametrize(
    ("series", "name", "values", "count"),
    [
        ("epochs", "tensors", range(7), 1),
        ("epochs", "step_ms", range(10, 17), 1),
        ("epochs", "memory_mib", range(0, 70, 10), 1),
        ("calls", "threads", range(7), 1),
        ("returns", "parameters", [6] * 7, 1),
        ("epochs", "memory_mib", range(7), 0),
        ("epochs", "step_ms", [20] * 7, 0),
        ("epochs", "threads", [0, 0, 0, 0, 9, 9, 9], 0),
        ("epochs", "threads", [0, 0, 0, 5, 0, 0, 9], 0),
    ],
)
def test_resources(series, name, values, count):
    outcome = build_outcome(series, name, values)
    assert len(list_findings(outcome, build_outcome())) == count
    assert not list_findings(outcome, outcome)


def test_timings_can_be_left_out():
    assert not list_findings(build_outcome("epochs", "step_ms", range(10, 17)), build_outcome(), with_timings=False)


def test_weights_and_files():
    assert list_findings(replace(build_outcome(weights="b"), files={"b": "3", "c": "4"}), build_outcome()) == [
        "the file a is missing",
        "the file b differs",
        "the file c is extra",
        "rank 0: the weights or the random state differ",
    ]
