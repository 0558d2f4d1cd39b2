"""Tests that the README and the manual have the recorded comparison."""

from benchmarks.faults.comparison import HEADLINE_FAULTS, format_summary, parse_outcomes
from benchmarks.targets import FRONT_PAGE, PAGE, TARGETS


def test_pages_have_the_latest_comparison():
    outcomes = parse_outcomes(TARGETS.with_name("rivals.json").read_text())
    assert format_summary(outcomes) in PAGE.read_text()
    assert format_summary(outcomes, HEADLINE_FAULTS) in FRONT_PAGE.read_text()
