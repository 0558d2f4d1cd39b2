"""Tests that the README repeats the recorded results."""

import json
import re

from benchmarks.faults.comparison import SYSTEM_LABELS, count_healed, format_table, parse_outcomes
from dev.access import REPOSITORY

README = REPOSITORY / "README.md"


def test_readme_has_the_latest_results() -> None:
    targets = json.loads((REPOSITORY / "benchmarks/results/targets.json").read_text())
    for name in ("loop_step_time", "lost_time_vs_torchrun"):
        cells = f"| {targets[name]['ours']} | {targets[name]['baseline']} | {targets[name]['version']} |"
        assert cells in README.read_text(), f"copy the result of {name} into the README's table"


def test_readme_has_the_latest_comparison() -> None:
    outcomes = parse_outcomes((REPOSITORY / "benchmarks/results/rivals.json").read_text())
    text = README.read_text()
    (table,) = re.findall(r"^\| Fault \|.*\n(?:\|.*\n)+", text, re.MULTILINE)
    assert set(table.splitlines()) <= set(format_table(outcomes).splitlines())
    claim = "disttrain healed {} in every trial, JobSet with torchrun healed {}, and JobSet with NVRx {}."
    assert claim.format(*(count_healed(outcomes, system) for system in SYSTEM_LABELS)) in " ".join(text.split())
