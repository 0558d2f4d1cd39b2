"""Turns the outcomes of the three systems into one table and its target. Does no I/O."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from math import inf
from statistics import median

from benchmarks.faults.outcomes import MAX_SLOWDOWN, Outcome
from benchmarks.scripts.results import TargetResult
from benchmarks.targets import is_met

COMMAND = "make bench NAME=rivals"
INVALID = "invalid run"
MATCH_TARGET = ">= 0.9"
MATCH_FACTOR = 1.15
"""How many times the best rival's seconds a matched fault may cost."""
SYSTEM_LABELS = {"disttrain": "disttrain", "torchrun": "JobSet with torchrun", "nvrx": "JobSet with NVRx"}
FAULT_LABELS = {
    "killed-rank": "Killed rank",
    "lost-pod": "Lost pod",
    "lost-node": "Lost node",
    "drain": "Drained node",
    "hang": "Hang†",
    "cut-link": "Cut link",
    "frozen-volume": "Frozen volume and a kill",
    "dead-mount": "Dead mount†",
    "no-device": "Node without its GPU†",
    "one-nan": "One NaN†",
    "nan-node": "Node that computes NaN†",
    "damaged-replica": "Damaged replica†",
    "throttled-node": "Slow node",
}
"""A dagger marks the faults that the script imitates."""
HEADLINE_FAULTS = ("killed-rank", "lost-pod", "lost-node", "hang", "cut-link", "damaged-replica")
"""The rows that the README repeats."""
Outcomes = Mapping[str, Mapping[str, Sequence[Outcome]]]
"""The outcomes of all trials, by fault and then by system."""


def parse_outcomes(text: str) -> dict[str, dict[str, list[Outcome]]]:
    """Return the outcomes in the JSON of a recorded table."""
    return {
        fault: {system: [Outcome(**fields) for fields in trials] for system, trials in by_system.items()}
        for fault, by_system in json.loads(text).items()
    }


def judge_outcome(outcome: Outcome) -> float | str:
    """Return the seconds that a job has lost, or how it has not survived its fault."""
    if not outcome.has_occurred or outcome.lost_seconds is None:
        return INVALID
    if outcome.state != "Succeeded":
        return "fails" if outcome.state == "Failed" else "does not finish"
    if not outcome.has_same_weights:
        return "ends wrong"
    return "stays slow" if (outcome.slowdown or 0) > MAX_SLOWDOWN else outcome.lost_seconds


def list_failures(trials: Sequence[Outcome]) -> list[str]:
    """Return what became of each job that has not survived."""
    return [result for result in map(judge_outcome, trials) if isinstance(result, str)]


def compute_median(trials: Sequence[Outcome]) -> float:
    """Return the median of the lost seconds. A job that has not survived has lost infinitely many."""
    return median(inf if isinstance(result, str) else result for result in map(judge_outcome, trials))


def format_cell(trials: Sequence[Outcome], best_seconds: float) -> str:
    """Return the median, which is bold if it is the best of its row, and how many jobs have not survived."""
    seconds, failures = compute_median(trials), list_failures(trials)
    failure = " or ".join(sorted(set(failures)))
    if 0 < len(failures) < len(trials):
        failure += f" in {len(failures)} of {len(trials)}"
    if seconds == inf:
        return failure
    text = f"**{seconds:.0f} s**" if round(seconds) == round(best_seconds) else f"{seconds:.0f} s"
    return f"{text} ({failure})" if failures else text


def format_table(outcomes: Outcomes) -> str:
    """Return a Markdown table with one row for each fault."""
    lines = [f"| Fault | {' | '.join(SYSTEM_LABELS.values())} |", "|---" * (len(SYSTEM_LABELS) + 1) + "|"]
    for fault, by_system in outcomes.items():
        best = min(map(compute_median, by_system.values()))
        cells = [format_cell(by_system[system], best) for system in SYSTEM_LABELS]
        lines.append(f"| {FAULT_LABELS[fault]} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def count_healed(outcomes: Outcomes, system: str) -> int:
    """Return the number of faults that a system has survived in each trial."""
    return sum(not list_failures(by_system[system]) for by_system in outcomes.values())


def format_summary(outcomes: Outcomes, faults: Collection[str] = FAULT_LABELS) -> str:
    """Return how many of all faults each system has healed, and the table of the given faults."""
    ours, torchrun, nvrx = (count_healed(outcomes, system) for system in SYSTEM_LABELS)
    trials = min(len(row["disttrain"]) for row in outcomes.values())
    cell = f"the median time that {trials} jobs lost" if trials > 1 else "the time that one job lost"
    return (
        f"\nOf {len(outcomes)} faults, disttrain healed {ours} in every trial, JobSet with torchrun {torchrun}, and "
        f"JobSet with NVRx {nvrx}.\nEach cell is {cell}, and † marks a fault that the script imitates.\n\n"
        f"{format_table({fault: row for fault, row in outcomes.items() if fault in faults})}\n"
    )


def compute_matched_share(outcomes: Outcomes) -> TargetResult:
    """Return the share of the faults that disttrain has healed in each trial, about as fast as the best rival."""
    misses = {}
    for fault, by_system in outcomes.items():
        own, best = compute_median(by_system["disttrain"]), min(map(compute_median, by_system.values()))
        if failures := list_failures(by_system["disttrain"]):
            misses[fault] = failures[0]
        elif own > MATCH_FACTOR * best:
            misses[fault] = f"{own:.1f} s against {best:.1f} s"
    healed = ", ".join(f"{count_healed(outcomes, name)} by {label}" for name, label in SYSTEM_LABELS.items())
    matched = len(outcomes) - len(misses)
    return TargetResult(
        value=matched / len(outcomes),
        target=MATCH_TARGET,
        met=is_met(matched / len(outcomes), MATCH_TARGET),
        ours=f"{matched} of {len(outcomes)} faults",
        baseline=f"{MATCH_FACTOR} times the best rival's median",
        n=min(len(row["disttrain"]) for row in outcomes.values()),
        note=f"Healed in each trial: {healed}." + "".join(f" `{fault}`: {text}." for fault, text in misses.items()),
        command=COMMAND,
    )
