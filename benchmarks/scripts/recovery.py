"""The time from SIGKILL of one rank to the first new step.

`trainer_recovery` and `lightning_recovery` recover in process. The checks of a recovery are always on, so the first
also gives `checked_recovery`. `fallback_recovery` uses transformers 4.57, where a survivor saves and all ranks restart.

The systems take turns. In each turn one job runs and is killed several times, at the same points for both systems.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Sequence
from typing import Any

from benchmarks.recovery.session import draw_faults, run_session
from benchmarks.recovery.systems.base import RANKS, Run
from benchmarks.report import Report
from benchmarks.scripts.results import MEGABYTES, TargetResult, create_work_directory, publish, record_result
from benchmarks.scripts.systems import BASELINE, OURS, SCRIPTS, build_systems, order_pair
from benchmarks.targets import is_met

Sample = dict[str, Any]
TRIALS = 10
TURNS = 2
EVERY_STEPS = 20
"""The script's own checkpoint interval, as in `make bench-recovery` at this size."""
SETTLE_SECONDS = 3.0
TARGETS = {"trainer": "<= 0.1", "lightning": "<= 0.1", "fallback": "<= 0.2"}
CHECKED_TARGET = "<= 0.05"


def measure(framework: str, trials: int) -> list[Sample]:
    """Kill ranks 1, 2 and 0 in rotation, `trials` times for each system, and return one sample per kill."""
    systems, samples = build_systems(framework), []
    faults = draw_faults(0, [(trial + 1) % RANKS for trial in range(trials)], EVERY_STEPS)
    turns = TURNS if trials >= 2 * TURNS else 1
    with create_work_directory() as directory:
        for turn in range(turns):
            for name in order_pair(turn):
                run = Run(folder=directory / f"{name}-{turn}", megabytes=MEGABYTES, every_steps=EVERY_STEPS)
                session = run_session(systems[name], run, faults[turn::turns], settle=SETTLE_SECONDS)
                samples += [sample | {"step_seconds": session.step_seconds} for sample in session.samples]
                print(f"{name}: {', '.join(format(s['new_at'], '.2f') for s in session.samples)} s", flush=True)
    return samples


def _select(samples: Sequence[Sample], name: str, key: str) -> list[float]:
    return [sample[key] for sample in samples if sample["arm"] == name]


def summarize(samples: Sequence[Sample], framework: str, target: str = "") -> TargetResult:
    """Compare the medians. The target also requires that no trial of disttrain has lost a step."""
    seconds = {name: statistics.median(_select(samples, name, "new_at")) for name in (OURS, BASELINE)}
    lost = {name: sum(_select(samples, name, "recomputed")) for name in (OURS, BASELINE)}
    ratio = seconds[OURS] / seconds[BASELINE]
    target = target or TARGETS[framework]
    return TargetResult(
        value=ratio,
        target=target,
        met=is_met(ratio, target) and lost[OURS] == 0,
        ours=f"{seconds[OURS]:.2f} s",
        baseline=f"{seconds[BASELINE]:.2f} s (torchrun)",
        n=len(_select(samples, OURS, "new_at")),
        note=f"Steps lost in all trials: {lost[OURS]} (must be 0), and {lost[BASELINE]} with torchrun.",
        command=f"make bench-{framework}-recovery",
    )


def build_report(samples: Sequence[Sample]) -> Report:
    """Present the times in seconds."""
    groups = {name: _select(samples, name, "new_at") for name in (OURS, BASELINE)}
    rows = [
        [
            name, len(seconds), f"{statistics.median(seconds):.3f}", f"{max(seconds):.3f}",
            f"{statistics.median(_select(samples, name, 'again_at')):.3f}", sum(_select(samples, name, "recomputed")),
            f"{statistics.median(_select(samples, name, 'step_seconds')):.3f}",
        ]
        for name, seconds in groups.items()
    ]  # fmt: skip
    columns = ("system", "n", "first new step p50", "worst", "trains again p50", "steps lost in total", "step time")
    return Report(columns=columns, rows=rows, groups=groups, label="seconds to the first new step", scale="log")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("framework", choices=sorted(SCRIPTS))
    parser.add_argument("--trials", type=int, default=TRIALS, help=f"kills per system; only {TRIALS} is recorded")
    options = parser.parse_args()
    samples = measure(options.framework, options.trials)
    result = summarize(samples, options.framework)
    name = f"{options.framework}_recovery"
    publish(name, samples, build_report(samples), result, is_full_run=options.trials == TRIALS)
    if options.framework == "trainer" and options.trials == TRIALS:
        record_result("checked_recovery", summarize(samples, "trainer", CHECKED_TARGET))


if __name__ == "__main__":
    main()
