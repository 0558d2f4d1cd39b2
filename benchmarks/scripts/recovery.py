"""The time from SIGKILL of one rank to the first new step.

All ranks restart from a snapshot, and the time includes the steps that they repeat.

The systems take turns. In each turn one job runs and is killed several times, at the same points for both systems.
"""

from __future__ import annotations

import argparse
import random
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any

from benchmarks.recovery.session import (
    RECOVERY_SECONDS,
    START_SECONDS,
    compute_step_seconds,
    draw_faults,
    inject_and_wait,
    run_session,
    wait_for_step,
)
from benchmarks.recovery.step_log import StepLog
from benchmarks.recovery.systems.base import RANKS, Run, System
from benchmarks.report import Report
from benchmarks.scripts.results import (
    MEGABYTES,
    TargetResult,
    create_work_directory,
    publish,
    publish_other_size,
)
from benchmarks.scripts.systems import (
    BASELINE,
    FSDP_EVERY_STEPS,
    FSDP_MEGABYTES,
    OURS,
    SCRIPTS,
    build_fsdp_run,
    build_systems,
    order_pair,
)
from benchmarks.targets import is_met

Sample = dict[str, Any]
TRIALS = 10
TURNS = 2
EVERY_STEPS = 20
"""The script's own checkpoint interval, as in `make bench NAME=own-loop` at this size."""
SETTLE_SECONDS = 3.0
TARGETS = {"trainer": "<= 0.1", "lightning": "<= 0.1", "fsdp": "<= 0.25", "zero": "<= 0.3"}
FSDP_KILL_DISTANCE = 20
"""The mean number of steps between two kills of one job."""


def measure(framework: str, trials: int, megabytes: int) -> list[Sample]:
    """Kill ranks 1, 2 and 0 in rotation, `trials` times for each system, and return one sample per kill."""
    systems = build_systems(framework)
    samples = []
    faults = draw_faults(0, [(trial + 1) % RANKS for trial in range(trials)], EVERY_STEPS)
    turns = TURNS if trials >= 2 * TURNS else 1
    with create_work_directory() as directory:
        for turn in range(turns):
            for name in order_pair(turn):
                run = Run(folder=directory / f"{name}-{turn}", megabytes=megabytes, every_steps=EVERY_STEPS)
                session = run_session(systems[name], run, faults[turn::turns], settle=SETTLE_SECONDS)
                samples += [sample | {"step_seconds": session.step_seconds} for sample in session.samples]
                print(f"{name}: {', '.join(format(s['new_at'], '.2f') for s in session.samples)} s", flush=True)
    return samples


def draw_fsdp_kills(turn: int) -> list[float]:
    """Return the points at which the jobs of one turn are killed. 53.5 is half a step after the end of step 53.

    This is a stratified sample: over both turns, each tenth of the save interval gets one uniformly random point.
    """
    rng = random.Random(turn)
    width = FSDP_EVERY_STEPS / TRIALS
    first = FSDP_EVERY_STEPS + 1 + turn * width
    return [first + index * FSDP_KILL_DISTANCE + rng.uniform(0, width) for index in range(TRIALS // TURNS)]


def kill_at_points(system: System, run: Run, points: Sequence[float], first_rank: int) -> Iterator[Sample]:
    """Start a job, kill its ranks in rotation, and yield one sample per kill."""
    run.folder.mkdir(parents=True)
    step_log = StepLog(run.step_log)
    with system.train(run) as job:
        wait_for_step(int(points[0]) - 1, START_SECONDS, job, run, step_log)
        step_seconds = compute_step_seconds(step_log)
        for index, point in enumerate(points, first_rank):
            wait_for_step(int(point), RECOVERY_SECONDS, job, run, step_log)
            time.sleep(point % 1 * step_seconds)
            recovery = inject_and_wait(job, run, step_log, index % run.ranks)
            wait_for_step(recovery.before + 5, RECOVERY_SECONDS, job, run, step_log)  # The status lags behind.
            yield {
                "arm": system.name, "megabytes": run.megabytes, "fault": f"kill rank {index % run.ranks}",
                **asdict(recovery), "recomputed": recovery.recomputed, "step_seconds": step_seconds,
                "facts": dict(job.last_recovery()),
            }  # fmt: skip


def measure_fsdp(trials: int, megabytes: int) -> list[Sample]:
    """Kill each system at the first `trials` points, and return one sample per kill."""
    systems = build_systems("fsdp")
    samples = []
    with create_work_directory() as directory:
        for turn, done in enumerate(range(0, trials, TRIALS // TURNS)):
            points = draw_fsdp_kills(turn)[: trials - done]
            for name in order_pair(turn):
                run = build_fsdp_run(directory / f"{name}-{turn}", megabytes)
                for sample in kill_at_points(systems[name], run, points, done):
                    samples.append(sample)
                    print(sample, flush=True)
    return samples


def _select(samples: Sequence[Sample], name: str, key: str) -> list[float]:
    return [sample[key] for sample in samples if sample["arm"] == name]


def summarize(samples: Sequence[Sample], framework: str) -> TargetResult:
    """Compare the medians."""
    seconds = {name: statistics.median(_select(samples, name, "new_at")) for name in (OURS, BASELINE)}
    lost = {name: sum(_select(samples, name, "recomputed")) for name in (OURS, BASELINE)}
    ratio = seconds[OURS] / seconds[BASELINE]
    target = TARGETS[framework]
    methods = [sample["facts"]["method"] for sample in samples if sample["arm"] == OURS]
    note = (
        f"Steps repeated in all trials: {lost[OURS]}, and {lost[BASELINE]} with torchrun. "
        f"{methods.count('Memory')} of {len(methods)} recoveries were from memory."
    )
    return TargetResult(
        value=ratio,
        target=target,
        met=is_met(ratio, target),
        ours=f"{seconds[OURS]:.2f} s",
        baseline=f"{seconds[BASELINE]:.2f} s (torchrun)",
        n=len(_select(samples, OURS, "new_at")),
        note=note,
        command=f"make bench NAME={framework}-recovery",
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
    parser.add_argument("framework", choices=sorted(SCRIPTS.keys() - {"zero"}))
    parser.add_argument("--trials", type=int, default=TRIALS, help=f"kills per system; only {TRIALS} is recorded")
    parser.add_argument("--megabytes", type=int, help="another size of the state, for which no target is recorded")
    options = parser.parse_args()
    is_full_run = options.trials == TRIALS and not options.megabytes
    if options.framework == "fsdp":
        samples = measure_fsdp(options.trials, options.megabytes or FSDP_MEGABYTES)
    else:
        samples = measure(options.framework, options.trials, options.megabytes or MEGABYTES)
    result = summarize(samples, options.framework)
    name = f"{options.framework}_recovery"
    if options.megabytes and options.framework != "fsdp":
        publish_other_size(name, options.megabytes, samples, build_report(samples), result)
        return
    publish(name, samples, build_report(samples), result, is_full_run=is_full_run)


if __name__ == "__main__":
    main()
