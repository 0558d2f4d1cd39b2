"""`script_throughput`: the steps per second of an unchanged Trainer script without faults, relative to torchrun.

Each pair starts one job per system. The timed steps follow a warm-up and include the script's own checkpoints.

`fsdp_throughput` shards a larger model, and takes several samples from each job. Pausing two jobs in turn would be no
substitute, because disttrain schedules its snapshots by the clock.
"""

from __future__ import annotations

import argparse
import math
import shutil
import statistics
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from benchmarks.recovery.session import START_SECONDS, wait_until
from benchmarks.recovery.step_log import StepLog, complete_steps
from benchmarks.recovery.systems.base import Run, System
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
    build_fsdp_run,
    build_systems,
    order_pair,
)

Sample = dict[str, Any]
PAIRS = 10
WARM_UP_STEPS = 25
TIMED_STEPS = 100
EVERY_STEPS = 50
MIN_STEP_SECONDS = 0.1
LIMIT = 0.98
FSDP_LIMIT = 0.95
FSDP_SAMPLES_PER_JOB = 5
POLL_SECONDS = 0.5


def time_steps(system: System, run: Run, steps: int) -> float:
    """Start a job and return the seconds that it takes for `steps` steps after the warm-up."""
    return time_intervals(system, run, steps, 1)[0]


def time_intervals(system: System, run: Run, steps: int, count: int) -> list[float]:
    """Start a job and return the seconds of `count` consecutive intervals of `steps` steps after the warm-up."""
    run.folder.mkdir(parents=True)
    step_log = StepLog(run.step_log)
    last = WARM_UP_STEPS + count * steps
    timeout = START_SECONDS + last * max(1, run.megabytes / MEGABYTES)
    with system.train(run) as job:
        wait_until(lambda: step_log.refresh().latest_step > last + 1, timeout, job, run, POLL_SECONDS)
    completed = complete_steps(step_log.records)
    if len({record.pid for record in step_log.records}) != completed[0][2]:
        raise SystemExit(f"a rank was restarted although no fault was injected; the logs are in {run.folder}")
    times = {step: at for at, step, _ in completed}
    return [(times[end] - times[start]) / 1e9 for start, end in pairwise(range(WARM_UP_STEPS, last + 1, steps))]


def measure(pairs: int, steps: int, megabytes: int) -> list[Sample]:
    """Return one sample per pair and system."""
    systems = build_systems("trainer")
    samples = []
    with create_work_directory() as directory:
        for pair in range(pairs):
            for name in order_pair(pair):
                run = Run(folder=directory / f"{name}-{pair}", megabytes=megabytes, every_steps=EVERY_STEPS)
                seconds = time_steps(systems[name], run, steps)
                shutil.rmtree(run.folder)  # The checkpoints of twenty large jobs could fill the disk.
                samples.append({"arm": name, "pair": pair, "steps": steps, "seconds": seconds})
                print(f"pair {pair}, {name}: {steps / seconds:.3f} steps/s", flush=True)
    return samples


def measure_fsdp(pairs: int, megabytes: int, samples_per_job: int) -> list[Sample]:
    """Return one sample per pair and system. Each covers one save interval, with the save in its middle."""
    systems = build_systems("fsdp")
    steps = FSDP_EVERY_STEPS
    samples = []
    with create_work_directory() as directory:
        for turn, done in enumerate(range(0, pairs, samples_per_job)):
            for name in order_pair(turn):
                run = build_fsdp_run(directory / f"{name}-{turn}", megabytes)
                intervals = time_intervals(systems[name], run, steps, min(samples_per_job, pairs - done))
                for pair, seconds in enumerate(intervals, done):
                    samples.append({"arm": name, "pair": pair, "job": turn, "steps": steps, "seconds": seconds})
                    print(f"pair {pair}, {name}: {steps / seconds:.3f} steps/s", flush=True)
    return samples


def _list_speeds(samples: Sequence[Sample], name: str) -> list[float]:
    return [s["steps"] / s["seconds"] for s in sorted(samples, key=lambda s: s["pair"]) if s["arm"] == name]


def estimate_ratio(ours: Sequence[float], baseline: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean of the pairs' ratios and its 95 % interval (Student's t; NaN for one pair)."""
    from scipy import stats

    logs = [math.log(a / b) for a, b in zip(ours, baseline, strict=True)]
    mean = statistics.mean(logs)
    count = len(logs)
    margin = float(stats.t.ppf(0.975, count - 1)) * statistics.stdev(logs) / math.sqrt(count) if count > 1 else math.nan
    return math.exp(mean), math.exp(mean - margin), math.exp(mean + margin)


def summarize(samples: Sequence[Sample]) -> TargetResult:
    """Compare the pairs. The target is met if the median of their ratios meets it."""
    ours = _list_speeds(samples, OURS)
    baseline = _list_speeds(samples, BASELINE)
    mean, low, high = estimate_ratio(ours, baseline)
    ratio = statistics.median(a / b for a, b in zip(ours, baseline, strict=True))
    step_seconds = 1 / statistics.median(baseline)
    caveat = "" if step_seconds >= MIN_STEP_SECONDS else " That is shorter than the 100 ms that the target assumes."
    return TargetResult(
        value=ratio,
        target=f">= {LIMIT}",
        met=ratio >= LIMIT,
        ours=f"{statistics.median(ours):.2f} steps/s",
        baseline=f"{statistics.median(baseline):.2f} steps/s (torchrun)",
        n=len(ours),
        note=f"Geometric mean {mean:.3f}, 95 % interval {low:.3f} to {high:.3f}. "
        f"A step takes {step_seconds * 1000:.0f} ms.{caveat}",
        command="make bench NAME=script-throughput",
    )


def summarize_fsdp(samples: Sequence[Sample]) -> TargetResult:
    """Compare the pairs. There is no confidence interval, because the samples of one job are not independent."""
    result = summarize(samples)
    ours = _list_speeds(samples, OURS)
    baseline = _list_speeds(samples, BASELINE)
    ratios = [a / b for a, b in zip(ours, baseline, strict=True)]
    return replace(
        result,
        target=f">= {FSDP_LIMIT}",
        met=result.value >= FSDP_LIMIT,
        note=f"The pairs range from {min(ratios):.3f} to {max(ratios):.3f}, and the ratio over all steps is "
        f"{statistics.harmonic_mean(ours) / statistics.harmonic_mean(baseline):.3f}. "
        f"Jobs per system: {len({sample['job'] for sample in samples})}.",
        command="make bench NAME=fsdp-throughput",
    )


def build_report(samples: Sequence[Sample]) -> Report:
    """Present the speeds in steps per second."""
    groups = {name: _list_speeds(samples, name) for name in (OURS, BASELINE)}
    rows = [
        [name, len(speeds), *(f"{f(speeds):.3f}" for f in (statistics.median, min, max))]
        for name, speeds in groups.items()
    ]
    columns = ("system", "n", "steps/s p50", "slowest", "fastest")
    return Report(columns=columns, rows=rows, groups=groups, label="steps per second")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workload", nargs="?", choices=("trainer", "fsdp"), default="trainer")
    parser.add_argument("--pairs", type=int, default=PAIRS, help=f"only {PAIRS} is recorded")
    parser.add_argument("--steps", type=int, default=TIMED_STEPS, help=f"timed steps; only {TIMED_STEPS} is recorded")
    parser.add_argument("--megabytes", type=int, help="another size of the state, for which no target is recorded")
    parser.add_argument("--samples-per-job", type=int, default=FSDP_SAMPLES_PER_JOB, help="for fsdp")
    options = parser.parse_args()
    if options.workload == "fsdp":
        samples = measure_fsdp(options.pairs, options.megabytes or FSDP_MEGABYTES, options.samples_per_job)
        is_full_run = options.pairs == PAIRS and not options.megabytes
        publish("fsdp_throughput", samples, build_report(samples), summarize_fsdp(samples), is_full_run=is_full_run)
        return
    samples = measure(options.pairs, options.steps, options.megabytes or MEGABYTES)
    is_full_run = (options.pairs, options.steps) == (PAIRS, TIMED_STEPS)
    result = summarize(samples)
    if options.megabytes:
        publish_other_size("script_throughput", options.megabytes, samples, build_report(samples), result)
        return
    publish("script_throughput", samples, build_report(samples), result, is_full_run=is_full_run)


if __name__ == "__main__":
    main()
