"""`fsdp_throughput`: the steps per second of an unchanged Trainer script with FSDP2, relative to torchrun.

Each job gives several samples, which follow a warm-up and include the script's own checkpoints. Pausing two jobs in
turn would be no substitute, because disttrain schedules its snapshots by the clock.
"""

from __future__ import annotations

import argparse
import math
import statistics
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from benchmarks.recovery.step_log import StepLog, complete_steps
from benchmarks.recovery.systems.base import START_SECONDS, Run, System, wait_until
from benchmarks.recovery.systems.torchrun import Torchrun
from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.scripts.systems import BASELINE, OURS, SHARED_ENV, TRAINER_SCRIPT, LocalDisttrain, order_pair

Sample = dict[str, Any]
PAIRS = 10
RANKS = 2
MEGABYTES = 400
WARM_UP_STEPS = 25
EVERY_STEPS = 50
LIMIT = 0.95
SAMPLES_PER_JOB = 5
POLL_SECONDS = 0.5
MAX_STEP_SECONDS = 10


def time_intervals(system: System, run: Run, steps: int, count: int) -> list[float]:
    """Start a job and return the seconds of `count` consecutive intervals of `steps` steps after the warm-up."""
    run.folder.mkdir(parents=True)
    step_log = StepLog(run.step_log)
    last = WARM_UP_STEPS + count * steps
    timeout = START_SECONDS + last * MAX_STEP_SECONDS
    with system.train(run) as job:
        wait_until(lambda: step_log.refresh().latest_step > last + 1, timeout, job, run, POLL_SECONDS)
    completed = complete_steps(step_log.records)
    if len({record.pid for record in step_log.records}) != completed[0][2]:
        raise SystemExit(f"a rank was restarted although no fault was injected; the logs are in {run.folder}")
    times = {step: at for at, step, _ in completed}
    return [(times[end] - times[start]) / 1e9 for start, end in pairwise(range(WARM_UP_STEPS, last + 1, steps))]


def measure(pairs: int, megabytes: int, samples_per_job: int) -> list[Sample]:
    """Return one sample per pair and system. Each covers one save interval, with the save in its middle."""
    program, environment = [str(TRAINER_SCRIPT)], SHARED_ENV | {"BENCH_WRAPPER": "fsdp", "BENCH_BATCH": "1"}
    systems: dict[str, System] = {OURS: LocalDisttrain(program, environment), BASELINE: Torchrun(program, environment)}
    steps = EVERY_STEPS
    samples = []
    with create_work_directory() as directory:
        for turn, done in enumerate(range(0, pairs, samples_per_job)):
            for name in order_pair(turn):
                run = Run(folder=directory / f"{name}-{turn}", megabytes=megabytes, every_steps=steps, ranks=RANKS)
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
    """Compare the pairs. There is no confidence interval, because the samples of one job are not independent."""
    ours = _list_speeds(samples, OURS)
    baseline = _list_speeds(samples, BASELINE)
    ratios = [a / b for a, b in zip(ours, baseline, strict=True)]
    ratio = statistics.median(ratios)
    return TargetResult(
        value=ratio,
        target=f">= {LIMIT}",
        met=ratio >= LIMIT,
        ours=f"{statistics.median(ours):.2f} steps/s",
        baseline=f"{statistics.median(baseline):.2f} steps/s (torchrun)",
        n=len(ours),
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
    parser.add_argument("--pairs", type=int, default=PAIRS, help=f"only {PAIRS} is recorded")
    parser.add_argument("--megabytes", type=int, default=MEGABYTES, help=f"the state; only {MEGABYTES} is recorded")
    parser.add_argument("--samples-per-job", type=int, default=SAMPLES_PER_JOB)
    options = parser.parse_args()
    samples = measure(options.pairs, options.megabytes, options.samples_per_job)
    is_full_run = (options.pairs, options.megabytes) == (PAIRS, MEGABYTES)
    publish("fsdp_throughput", samples, build_report(samples), summarize(samples), is_full_run=is_full_run)


if __name__ == "__main__":
    main()
