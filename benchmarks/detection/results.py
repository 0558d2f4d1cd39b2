"""Turns the results of the jobs into the three targets and two tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from benchmarks.detection.jobs import JobResult
from benchmarks.detection.programs import DROPPING, HIDING, TRIALS
from benchmarks.detection.trial import DETERMINISTIC, PRECISIONS
from benchmarks.scripts.results import TargetResult
from benchmarks.targets import is_met

ProgramResults = Mapping[str, Mapping[str, JobResult]]
ModelResults = Mapping[str, Mapping[str, Sequence[JobResult]]]
COMMAND = "make bench NAME=detection"


def compute_targets(programs: ProgramResults, models: ModelResults) -> dict[str, TargetResult]:
    """Return the targets for which any job has run."""
    targets = {}
    if wrong := [modes[DETERMINISTIC] for modes in programs.values() if modes[DETERMINISTIC].has_changed]:
        silent = sum(job.status == "True" for job in wrong)
        ours = f"{silent} of {len(wrong)} wrong recoveries"
        note = f"In another {len(programs) - len(wrong)} programs, the five steps did not change."
        targets["silent_recoveries"] = _build_target(silent, "<= 0", ours, note)
    noisy = {mode: [modes[mode] for modes in programs.values() if mode in modes] for mode in PRECISIONS}
    if jobs := [job for group in noisy.values() for job in group]:
        share = sum(job.is_reported for job in jobs) / len(jobs)
        note = f"The repeated steps alone report {sum(bool(job.checks.get('difference')) for job in jobs)}."
        targets["noisy_detection"] = _build_target(share, ">= 0.9", _describe_reports(noisy), note)
    right = {mode: [job for modes in models.values() for job in modes.get(mode, ())] for mode in PRECISIONS}
    if jobs := [job for group in right.values() for job in group]:
        rounded = sum(any(recovery.differences) for job in jobs for recovery in job.recoveries)
        note = f"{len(models)} models. Rounding changed a repeated loss in {rounded} recoveries."
        alarms = sum(job.is_reported for job in jobs)
        targets["false_alarms"] = _build_target(alarms, "<= 1", _describe_reports(right), note)
    return targets


def _build_target(value: float, target: str, ours: str, note: str) -> TargetResult:
    met = is_met(value, target)
    baseline = "the program's own log"
    return TargetResult(
        value=value, target=target, met=met, ours=ours, baseline=baseline, n=1, note=note, command=COMMAND
    )


def _describe_reports(modes: Mapping[str, Sequence[JobResult]]) -> str:
    return ", ".join(f"{_format_count(jobs)} in {mode}" for mode, jobs in modes.items())


def _format_count(jobs: Sequence[JobResult]) -> str:
    return f"{sum(job.is_reported for job in jobs)} of {sum(len(job.recoveries) for job in jobs)}"


def format_tables(programs: ProgramResults, models: ModelResults) -> str:
    """Return a page with one row for each program, and one for each model and precision."""
    lines = [
        "# Detection of wrong recoveries\n",
        f"Written by `{COMMAND}`. A cell has the reason of `RecoveryExact`, and the largest relative difference",
        "of the six repeated losses. Wrong recoveries that were not called False are bold.\n",
        "| Program | What it does | Changes five steps | Deterministic | Random order, float32 | bfloat16 |",
        "|---" * 6 + "|",
    ]
    for name, modes in programs.items():
        is_wrong = modes[DETERMINISTIC].has_changed
        cells = [f"`{name}`", (HIDING | DROPPING)[TRIALS[name].program].__doc__, "yes" if is_wrong else "no"]
        for job in map(modes.get, (DETERMINISTIC, *PRECISIONS)):
            text = f"{job.reason}, {_find_largest([job]):.1e}" if job else ""
            cells.append(f"**{text}**" if job and is_wrong and not job.is_reported else text)
        lines.append(f"| {' | '.join(cells)} |")
    lines += ["\n## Right recoveries\n", "| Model | Precision | Called False | Equal steps | Largest difference |"]
    lines.append("|---" * 5 + "|")
    for name, modes in models.items():
        for mode, jobs in modes.items():
            steps = sum(job.checks.get("repeatedSteps", 0) for job in jobs)
            lines.append(f"| {name} | {mode} | {_format_count(jobs)} | {steps} | {_find_largest(jobs):.1e} |")
    return "\n".join(lines) + "\n"


def _find_largest(jobs: Sequence[JobResult]) -> float:
    return max(max(recovery.differences) for job in jobs for recovery in job.recoveries)
