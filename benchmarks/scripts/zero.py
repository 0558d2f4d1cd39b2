"""`zero_recovery` and `zero_snapshot_pause`: Trainer fine-tunes distilgpt2 with ZeRO-3 on two workers."""

from __future__ import annotations

import argparse
import random
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median

from benchmarks.recovery.session import RECOVERY_SECONDS, wait_until
from benchmarks.recovery.step_log import StepLog
from benchmarks.recovery.systems.base import Run, source_path
from benchmarks.report import Report
from benchmarks.scripts import recovery
from benchmarks.scripts.recovery import Sample
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.scripts.systems import BASELINE, OURS, build_systems, order_pair
from benchmarks.snapshots.price import compute_interval, estimate_new_step
from benchmarks.snapshots.restart import RANKS, STATE_BYTES, download_model
from benchmarks.targets import is_met
from dev.overlays import ensure_overlay

TRIALS = 7
EVERY_STEPS = 50
FIRST_STEPS = 4
"""The steps that a job makes before its first kill, which give the step time."""


def draw_kills() -> list[float]:
    """Return one random point in each seventh of the interval after the script's first checkpoint."""
    rng = random.Random(0)
    return [EVERY_STEPS + max(FIRST_STEPS, (part + rng.random()) * EVERY_STEPS / TRIALS) for part in range(TRIALS)]


def create_first_checkpoint(run: Run, environment: Mapping[str, str]) -> Path:
    """Train under torchrun up to the script's first checkpoint, from which all jobs start."""
    run.folder.mkdir()
    log = StepLog(run.step_log)
    with build_systems("zero", environment)[BASELINE].train(run) as job:
        wait_until(lambda: log.refresh().latest_step > EVERY_STEPS, 3 * RECOVERY_SECONDS, job, run)
    return run.folder / "out" / f"checkpoint-{EVERY_STEPS}"


def time_saves(run: Run, count: int) -> list[float]:
    """Make a running job save after each step, and return the seconds of `count` calls of `save_checkpoint`."""
    (file := run.folder / "saves.log").touch()
    deadline = time.monotonic() + RECOVERY_SECONDS
    while len(lines := file.read_text().split()) < count:
        if time.monotonic() > deadline:
            raise SystemExit(f"the job has not saved; its logs are in {run.folder}")
        time.sleep(0.1)
    return [float(line) for line in lines[:count]]


def measure(trials: int, megabytes: int | None) -> tuple[list[Sample], dict[str, list[float]]]:
    """Return one sample per kill, and the pauses of each system."""
    environment = {"PYTHONPATH": f"{ensure_overlay('deepspeed')}:{source_path()}"}
    environment |= {} if megabytes else {"BENCH_MODEL": download_model()}
    samples: list[Sample] = []
    pauses: dict[str, list[float]] = {OURS: [], BASELINE: []}
    with create_work_directory() as directory:
        size = megabytes or STATE_BYTES // 10**6
        first = Run(folder=directory / "first", megabytes=size, every_steps=EVERY_STEPS, ranks=RANKS)
        environment["BENCH_FIRST_CHECKPOINT"] = str(create_first_checkpoint(first, environment))
        systems = build_systems("zero", environment)
        for turn in range(min(trials, recovery.TURNS)):
            points = draw_kills()[turn : trials : recovery.TURNS]
            for name in order_pair(turn):
                run = replace(first, folder=directory / f"{name}-{turn}")
                for count, sample in enumerate(recovery.kill_at_points(systems[name], run, points, turn + 1), 1):
                    print(sample, flush=True)
                    samples.append(sample)
                    if snapshot := sample["facts"].get("snapshot"):
                        pauses[name].append(snapshot["pauseSeconds"])
                    elif name == BASELINE and count == len(points):
                        pauses[name] += time_saves(run, count)
                shutil.rmtree(run.folder / "out")
        if not pauses[OURS]:
            raise SystemExit(f"the jobs have reported no snapshot; their logs are in {directory}")
    return samples, pauses


def summarize_recovery(samples: Sequence[Sample], pause: float) -> TargetResult:
    """Add the restart's part, and an estimate for the longer interval of a job that fails rarely."""

    def compute_median(name: str, key: str) -> float:
        return float(median(sample[key] for sample in samples if sample["arm"] == name))

    step = compute_median(OURS, "step_seconds")
    restart = compute_median(OURS, "again_at")
    baseline = compute_median(BASELINE, "again_at")
    snapshots = filter(None, (sample["facts"].get("snapshot") for sample in samples))
    chosen = median(snapshot["everySeconds"] for snapshot in snapshots)
    interval = compute_interval(pause)
    rare = estimate_new_step(restart, step, min(interval, EVERY_STEPS * step))
    result = recovery.summarize(samples, "zero")
    return replace(
        result,
        note=f"{result.note} The first step, repeated or new, ended after {restart:.1f} s, and after "
        f"{baseline:.1f} s with torchrun. These frequent kills shortened the interval to {chosen:.0f} s. "
        f"At the {interval:.0f} s for rare failures, expect {rare:.0f} s, or "
        f"{rare / compute_median(BASELINE, 'new_at'):.2f} of torchrun's time.",
    )


def summarize_pauses(pauses: Mapping[str, Sequence[float]]) -> TargetResult:
    """Compare the medians."""
    ours, baseline, target = median(pauses[OURS]), median(pauses[BASELINE]), "<= 0.25"
    return TargetResult(
        value=ours / baseline, target=target, met=is_met(ours / baseline, target), n=len(pauses[OURS]),
        ours=f"{ours:.2f} s", baseline=f"{baseline:.2f} s (`save_checkpoint`)", command="make bench NAME=zero-recovery",
        note="Ours is the pause in the job's status. DeepSpeed does not wait until its files are durable.",
    )  # fmt: skip


def build_report(pauses: Mapping[str, Sequence[float]]) -> Report:
    """Present the pauses in seconds."""
    rows = [[name, len(each), f"{median(each):.3f}", f"{max(each):.3f}"] for name, each in pauses.items()]
    return Report(columns=("system", "n", "pause p50", "worst"), rows=rows, groups=pauses, label="seconds of a pause")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Only a run with the default sizes is recorded.")
    parser.add_argument("--trials", type=int, default=TRIALS, choices=range(1, TRIALS + 1), help="kills per system")
    parser.add_argument("--megabytes", type=int, help="train a random model with this much state instead")
    options = parser.parse_args()
    is_full_run = options.trials == TRIALS and not options.megabytes
    samples, pauses = measure(options.trials, options.megabytes)
    result = summarize_recovery(samples, median(pauses[OURS]))
    publish("zero_recovery", samples, recovery.build_report(samples), result, is_full_run=is_full_run)
    publish("zero_snapshot_pause", pauses, build_report(pauses), summarize_pauses(pauses), is_full_run=is_full_run)


if __name__ == "__main__":
    main()
