"""Decides in what a job differs from the same script under torchrun."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

Samples = Mapping[str, Sequence[Any]]
"""What one rank has recorded: in "epochs", after each call "returns", and after a collection that follows "calls"."""

_TOLERANCES = {"memory_mib": 8, "launcher_memory_mib": 2, "objects": 1000}
"""The growth in a third of a run that is noise. All other counts have none."""
_TIME_TOLERANCE = 0.05
"""The same for times, as a share of torchrun's step."""
_LEVELS = {
    "epochs": ("activations",),
    "returns": ("activations", "parameters"),
    "calls": ("activations", "parameters", "tensors"),
}
"""What must not be higher than under torchrun, even if it does not grow."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What one run has left.

    Attributes:
        ranks: The samples of each rank, and its digests as "weights".
        files: A digest of each path in the script's output directory.
        problems: Findings that need no comparison.
    """

    ranks: Sequence[Samples]
    files: Mapping[str, str]
    problems: Sequence[str] = ()


def compute_growth(samples: Sequence[Mapping[str, float]], name: str) -> float:
    """Return by how much a measure rises at least from each third of the samples to the next.

    The first sample is a warm-up. Each third counts with its minimum, so neither a peak nor a single rise is growth.
    """
    values = [sample[name] for sample in samples[1:]]
    size = len(values) // 3
    first, second, third = min(values[:size]), min(values[size:-size]), min(values[-size:])
    return max(0, min(second - first, third - second))


def list_findings(ours: Outcome, baseline: Outcome, *, with_timings: bool = True) -> list[str]:
    """Return a sentence for each difference.

    Args:
        with_timings: Whether to compare the step times and the launchers, which depend on the machine's load.
    """
    findings = list(ours.problems)
    for path in sorted({path for path, _ in ours.files.items() ^ baseline.files.items()}):
        state = "is missing" if path not in ours.files else "differs" if path in baseline.files else "is extra"
        findings.append(f"the file {path} {state}")
    for rank, (own, other) in enumerate(zip(ours.ranks, baseline.ranks, strict=True)):
        findings += [f"rank {rank}: {finding}" for finding in _compare_rank(own, other, with_timings)]
    return findings


def _compare_rank(ours: Samples, baseline: Samples, with_timings: bool) -> Iterator[str]:
    if ours["weights"] != baseline["weights"]:
        yield "the weights or the random state differ"
    step_ms = statistics.median(sample["step_ms"] for sample in baseline["epochs"])
    times = dict.fromkeys(("step_ms", "step_cpu_ms"), _TIME_TOLERANCE * step_ms)
    for series in ("epochs", "calls"):
        for name in baseline[series][0]:
            own, other = (compute_growth(run[series], name) for run in (ours, baseline))
            is_compared = with_timings or not (name in times or name.startswith("launcher_"))
            if is_compared and own - other > (_TOLERANCES | times).get(name, 0):
                yield f"`{name}` grows by {own:g} in each third of the {series}, and by {other:g} under torchrun"
    for series in baseline:
        for name in _LEVELS.get(series, ()):
            own, other = (statistics.median(sample[name] for sample in run[series]) for run in (ours, baseline))
            if own > other:
                yield f"{own:g} {name} are alive after the {series}, and {other:g} under torchrun"
