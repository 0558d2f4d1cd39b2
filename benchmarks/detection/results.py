"""Turns the results of the jobs into the four targets and their tables."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from benchmarks.detection.jobs import MEGATRON, VERDICTS, JobResult
from benchmarks.detection.models import MODELS
from benchmarks.detection.programs import DROPPING, HIDING
from benchmarks.detection.trial import BACKWARD, BOTH, NO_NOISE, PRECISIONS
from benchmarks.scripts.results import TargetResult
from benchmarks.targets import is_met

Results = Mapping[str, Sequence[JobResult]]
"""The jobs of each program or model. The first one has no noise, and shows whether the recovery is wrong."""
COMMAND = "make bench NAME=detection"
_NOISY = [(noise, precision) for noise in (BACKWARD, BOTH) for precision in PRECISIONS]


def _select_jobs(results: Results, names: Iterable[str], noise: str, precision: str = "") -> list[JobResult]:
    jobs = (job for name in names for job in results.get(name, ()))
    return [job for job in jobs if job.trial.noise == noise and precision in ("", job.trial.precision)]


def _list_wrong(results: Results) -> list[str]:
    return [name for name, jobs in results.items() if jobs[0].has_changed and name not in MEGATRON]


def _count_verdicts(jobs: Sequence[JobResult]) -> Counter[str]:
    return Counter(verdict for job in jobs for verdict in job.verdicts)


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{counts[verdict]} {verdict}" for verdict in VERDICTS if counts[verdict])


def compute_targets(results: Results) -> dict[str, TargetResult]:
    """Return the targets for which any job has run."""
    wrong = _list_wrong(results)
    definitions = {
        "silent_recoveries": (wrong, NO_NOISE, "True", "<= 0"),
        "wrong_called_exact": (wrong, BACKWARD, "True", "<= 0.05"),
        "right_called_exact": (MODELS, BACKWARD, "True", ">= 0.9"),
        "false_alarms": (MODELS, BOTH, "False", "<= 1"),
    }
    targets = {}
    for name, (names, noise, verdict, target) in definitions.items():
        jobs = _select_jobs(results, names, noise)
        note = "Deterministic kernels."
        if noise == BACKWARD:
            both = _format_counts(_count_verdicts(_select_jobs(results, names, BOTH)))
            note = f"Noise in backward passes. With noise in forward passes too: {both}."
        if name == "wrong_called_exact":
            jobs += _select_jobs(results, MEGATRON, NO_NOISE)
        if name == "false_alarms":
            jobs += _select_jobs(results, names, BACKWARD)
            note = "Half with noise in backward passes, and half in both passes."
        if not jobs:
            continue
        ours = _count_verdicts(jobs)
        value = ours[verdict] / ours.total() if noise == BACKWARD else ours[verdict]
        targets[name] = TargetResult(
            value=value, target=target, met=is_met(value, target), ours=_format_counts(ours),
            baseline="none", n=1, note=note, command=COMMAND,
        )  # fmt: skip
    return targets


def format_tables(results: Results) -> str:
    """Return a page with the totals, and with one row for each program and model."""
    columns = [(NO_NOISE, ""), *_NOISY]
    header = " | ".join(["No noise", *(f"{noise.capitalize()}, {precision}" for noise, precision in _NOISY)])

    def format_row(label: str, names: Iterable[str]) -> str:
        cells = [_format_counts(_count_verdicts(_select_jobs(results, names, *column))) for column in columns]
        return f"| {label} | {' | '.join(cells)} |"

    lines = [
        "# Detection of wrong recoveries\n",
        f"Written by `{COMMAND}`. A column names the passes that sum in a random order. A cell counts the",
        "values of `RecoveryExact`.",
        f"\n| Recoveries | {header} |\n{'|---' * 6}|",
        format_row("Wrong", _list_wrong(results)),
        format_row("Wrong, Megatron", MEGATRON),
        format_row("Right", MODELS),
        f"\n## Programs and models\n\n| Name | What it does | Wrong | {header} |\n{'|---' * 8}|",
    ]
    for name, (first, *_) in results.items():
        program = (HIDING | DROPPING).get(first.trial.program)
        label = f"`{name}` | {program.__doc__ if program else ''} | {'yes' if first.has_changed else 'no'}"
        lines.append(format_row(label, [name]))
    return "\n".join(lines) + "\n"
