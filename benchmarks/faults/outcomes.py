"""Judges each job from its step log and its final status, and computes the two targets. Does no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import Any

from benchmarks.recovery.step_log import StepRecord
from benchmarks.report import Report, table
from benchmarks.scripts.results import TargetResult
from benchmarks.targets import is_met

COMMAND = "make bench NAME=faults"
FINAL_STEPS = 20
MAX_SLOWDOWN = 1.3
"""The limit on the final step time, relative to the time before the fault. The throttled node gives about 2.5."""
_RECOVERY_FIELDS = ("class", "rank", "node", "response", "verdict", "source", "lostSteps", "recoverSeconds")


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What became of one job.

    Attributes:
        has_occurred: Whether the fault has struck, or the healthy program has shown its unusual behavior.
        has_same_weights: Whether each rank has ended with the weights of the same rank under torchrun.
        has_snapshot: Whether the job was protected. Without a snapshot, no finding would cause an intervention.
        interventions: How often the ranks were started again, including for a move.
        node_failures: The node and the evidence of each entry in `status.recovery.nodeFailures`.
        slowdown: The median time of the final steps, divided by the median before the fault.
        longest_pause: The most seconds from one step to the next new step.
        lost_seconds: The time from the first to the last step, minus the time of as many undisturbed steps.
    """

    state: str
    has_occurred: bool = False
    has_same_weights: bool = False
    has_snapshot: bool = False
    has_started_over: bool = False
    victim_rank: int | None = None
    victim_node: str | None = None
    is_node_faulty: bool = False
    interventions: int = 0
    recoveries: Sequence[Mapping[str, Any]] = ()
    node_failures: Sequence[tuple[str, str]] = ()
    repeated_steps: int = 0
    slowdown: float | None = None
    longest_pause: float | None = None
    lost_seconds: float | None = None

    @property
    def blamed_healthy_nodes(self) -> list[str]:
        """The healthy nodes in the job's record. It is right to suspect the node on which a fault has begun."""
        return sorted({
            node for node, evidence in self.node_failures
            if node != self.victim_node or not (self.is_node_faulty or evidence == "Suspected")
        })  # fmt: skip


def summarize_status(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of `Outcome` that come from the job's final status."""
    recovery = status.get("recovery", {})
    events = filter(None, (*recovery.get("history", ()), recovery.get("last")))
    return {
        "state": status.get("state", "Pending"),
        "has_snapshot": "snapshot" in recovery,
        "interventions": status.get("incarnation", 1) - 1,
        "recoveries": [{field: event.get(field) for field in _RECOVERY_FIELDS} for event in events],
        "node_failures": [(f["node"], f.get("evidence", "Suspected")) for f in recovery.get("nodeFailures", ())],
    }


def measure_steps(records: Sequence[StepRecord], fault_step: int) -> dict[str, Any]:
    """Return the fields of `Outcome` that come from the steps of rank 0."""
    steps = [(record.step, record.at / 1e9) for record in records if record.rank == 0]
    first_times = sorted(dict(reversed(steps)).values())
    if len(first_times) < 2:
        return {}
    durations = [end - start for (_, start), (_, end) in pairwise(steps)]
    usual = median(durations[: fault_step - 1])
    return {
        "has_started_over": any(step == 1 for step, _ in steps[1:]),
        "repeated_steps": len(steps) - len(first_times),
        "slowdown": round(median(durations[-FINAL_STEPS:]) / usual, 2),
        "longest_pause": round(max(end - start for start, end in pairwise(first_times)), 1),
        "lost_seconds": round(sum(durations) - usual * (len(first_times) - 1), 1),
    }


def is_healthy(name: str) -> bool:
    """Return whether a case is a healthy program."""
    return name.startswith("healthy/")


def list_problems(name: str, outcome: Outcome) -> list[str]:
    """Return why a fault is not healed, or the false actions in a healthy program. An invalid run counts too."""
    has_succeeded = outcome.state == "Succeeded"
    checks = {
        f"ended as {outcome.state}": not has_succeeded,
        "other weights": has_succeeded and not outcome.has_same_weights,
        "invalid, because nothing occurred": has_succeeded and not outcome.has_occurred,
        "started over": outcome.has_started_over,
    }
    if is_healthy(name):
        checks["invalid, because it took no snapshot"] = has_succeeded and not outcome.has_snapshot
        checks["blamed a node"] = bool(outcome.blamed_healthy_nodes)
        checks["repeated interventions"] = outcome.interventions > 1
    else:
        checks["stayed slow"] = (outcome.slowdown or 0) > MAX_SLOWDOWN
    return [problem for problem, is_present in checks.items() if is_present]


def compute_targets(outcomes: Mapping[str, Outcome]) -> dict[str, TargetResult]:
    """Return the targets for which any job has run."""
    problems = {name: list_problems(name, outcome) for name, outcome in outcomes.items()}
    targets = {}

    def add(name: str, value: float, target: str, **texts: str) -> None:
        met = is_met(value, target)
        targets[name] = TargetResult(value=value, target=target, met=met, n=1, command=COMMAND, **texts)

    def describe_problems(names: Sequence[str]) -> str:
        return "".join(f" `{name}`: {', '.join(problems[name])}." for name in names if problems[name])

    if faulty := [name for name in outcomes if not is_healthy(name)]:
        healed = sum(not problems[name] for name in faulty)
        blaming = sum(bool(outcomes[name].blamed_healthy_nodes) for name in faulty)
        note = f"Jobs that suspected or blamed a healthy node: {blaming}.{describe_problems(faulty)}"
        ours = f"{healed} of {len(faulty)} jobs"
        add("healed_share", healed / len(faulty), ">= 1", ours=ours, baseline="torchrun without faults", note=note)
    if healthy := [name for name in outcomes if is_healthy(name)]:
        count = sum(len(problems[name]) for name in healthy)
        single = sum(outcomes[name].interventions == 1 for name in healthy)
        note = f"Programs with a single intervention, which is allowed: {single}.{describe_problems(healthy)}"
        add("false_actions", count, "<= 0", ours=f"{count} in {len(healthy)} programs", baseline="torchrun", note=note)
    return targets


def format_cells(name: str, outcome: Outcome) -> dict[str, object]:
    """Return one row of the table, by column."""

    def join(field: str) -> str:
        return ", ".join("-" if event[field] is None else str(event[field]) for event in outcome.recoveries)

    return {
        "Case": name,
        "Problems": ", ".join(list_problems(name, outcome)) or "none",
        "Victim": f"rank {outcome.victim_rank} on {outcome.victim_node}" if outcome.victim_node else "",
        "Interventions": outcome.interventions,
        **{field.capitalize(): join(field) for field in ("class", "rank", "node", "response", "verdict")},
        "Repeated steps": outcome.repeated_steps,
        "Lost seconds": outcome.lost_seconds,
        "Final step time": outcome.slowdown,
        "Healthy nodes blamed": ", ".join(outcome.blamed_healthy_nodes),
    }


def format_page(outcomes: Mapping[str, Outcome]) -> str:
    """Return a Markdown page with one row for each job."""
    rows = [format_cells(name, outcome) for name, outcome in outcomes.items()]
    report = Report(columns=list(rows[0]), rows=[list(row.values()) for row in rows], groups={}, label="")
    return f"# Faults and healthy programs\n\nWritten by `{COMMAND}`.\n\n{table(report)}\n"
