"""Measure how fast disttrain detects a hang, and how often it raises a false alarm: `make bench NAME=hang`.

Rank 1 repeatedly hangs at a random point of a step, in four ways: SIGSTOP, a busy loop, a wait that holds the GIL, and
a sleep. Its connections stay open, so its peers only wait. The detection time runs from the signal until the agent
kills the rank, observed through a pidfd. Except with SIGSTOP, the hang starts in the next forward pass, up to one step
after the signal. The job then trains undisturbed, and any recovery in its status counts as a false alarm. The results
go to hang.json, .md and .png.
"""

from __future__ import annotations

import argparse
import os
import random
import select
import shutil
import signal
import statistics
import tempfile
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks import report
from benchmarks.recovery.__main__ import OUT
from benchmarks.recovery.hang_workload import SIGNALS
from benchmarks.recovery.session import RECOVERY_SECONDS, SETTLE_SECONDS, START_SECONDS, inject_and_wait, wait_for_step
from benchmarks.recovery.step_log import StepLog, complete_steps
from benchmarks.recovery.systems.base import Run, RunningJob
from benchmarks.recovery.systems.disttrain import Disttrain
from dev.cluster.progress import print_line, step

FLOOR_SECONDS, FACTOR = 2.0, 5.0
"""The target is detection within max(2 s, 5 × the 99th percentile of the step time)."""
RANK = 1
MEGABYTES = 1
"""A small state, so that steps are short."""
EVERY_STEPS = 100
HANG_SIGNALS = {"stop": int(signal.SIGSTOP)} | SIGNALS
STEPS_BEFORE = 2 * EVERY_STEPS
"""Steps between hangs: enough to commit a checkpoint, which shows progress, and to estimate the step time."""


def signal_and_time_exit(pid: int, number: int, pool: ThreadPoolExecutor) -> Future[float]:
    """Send a signal and return a future for the seconds until the process exits."""
    fd = os.pidfd_open(pid)
    start = time.monotonic()
    os.kill(pid, number)

    def wait_for_exit() -> float:
        try:
            exited, _, _ = select.select([fd], [], [], RECOVERY_SECONDS)
            return time.monotonic() - start if exited else RECOVERY_SECONDS
        finally:
            os.close(fd)

    return pool.submit(wait_for_exit)


def inject_hangs(job: RunningJob, run: Run, step_log: StepLog, trials: int) -> list[dict[str, Any]]:
    """Inject `trials` hangs of each kind and return one result per hang."""
    rng = random.Random(1)
    rows = []
    with ThreadPoolExecutor(1) as pool:
        for kind, number in list(HANG_SIGNALS.items()) * trials:
            wait_for_step(step_log.refresh().latest_step + STEPS_BEFORE, RECOVERY_SECONDS, job, run, step_log)
            time.sleep(rng.uniform(0, 0.05))
            p99_step = p99_step_seconds(step_log, 500)
            detections: list[Future[float]] = []

            def inject(_: int, pid: int, number: int = number, detections: list[Future[float]] = detections) -> None:
                detections.append(signal_and_time_exit(pid, number, pool))

            result = inject_and_wait(job, run, step_log, RANK, inject)
            time.sleep(SETTLE_SECONDS)
            rows.append(
                {"way": kind, "noticed": detections[0].result(), "new_at": result.new_at, "p99_step": p99_step,
                 "class": job.last_recovery().get("class")}
            )  # fmt: skip
    return rows


def p99_step_seconds(step_log: StepLog, last: int) -> float:
    """Return the 99th percentile of the step time in seconds, over the `last` steps."""
    times = [at for at, _, _ in complete_steps(step_log.records[-3 * last :])]
    gaps = sorted((b - a) / 1e9 for a, b in zip(times, times[1:], strict=False))
    return gaps[min(len(gaps) - 1, int(0.99 * len(gaps)))]


def detection_times(rows: list[dict[str, Any]]) -> dict[str, list[float]]:
    """Return the detection times by kind of hang. Older result files have no kind and used SIGSTOP only."""
    times = {kind: [r["noticed"] for r in rows if r.get("way", "stop") == kind] for kind in HANG_SIGNALS}
    return {kind: result for kind, result in times.items() if result}


def build_report(result: dict[str, Any]) -> report.Report:
    """Tabulate the detection times, their target and the false alarms."""
    groups = {f"{kind}: detected": times for kind, times in detection_times(result["hangs"]).items()}
    groups["first new step"] = [r["new_at"] for r in result["hangs"]]
    rows = [(name, len(v), f"{statistics.median(v):.2f} s", f"{max(v):.2f} s") for name, v in groups.items()]
    rows += [("bound", "", "", f"{result['bound']:.2f} s")]
    rows += [(f"false alarms in {result['undisturbed_steps']} steps", result["false_alarms"], "", "")]
    return report.Report(
        columns=("", "n", "median", "longest"), rows=rows, groups=groups, label="seconds since the signal"
    )


def main() -> None:
    """Run the benchmark and write the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery.hang", description=__doc__)
    parser.add_argument("--trials", type=int, default=20, help="hangs of each kind")
    parser.add_argument("--steps", type=int, default=100_000, help="undisturbed steps in which to count false alarms")
    parser.add_argument("--out", type=Path, default=OUT)
    args = parser.parse_args()
    scratch = Path(tempfile.mkdtemp(prefix="hang-"))
    run = Run(folder=scratch / "run", megabytes=MEGABYTES, every_steps=EVERY_STEPS)
    run.folder.mkdir()
    step_log = StepLog(run.step_log)
    with Disttrain(entrypoint="benchmarks.recovery.hang_workload:build").train(run) as job:
        wait_for_step(run.every_steps + 1, START_SECONDS, job, run, step_log)
        with step(f"{args.trials * len(HANG_SIGNALS)} hangs"):
            rows = inject_hangs(job, run, step_log, args.trials)
        before = job.recoveries()
        first = step_log.latest_step
        with step(f"{args.steps} steps without a hang") as current:
            while (done := step_log.refresh().latest_step - first) < args.steps:
                current.note = f"{done}"
                del step_log.records[:-2000]
                wait_for_step(first + min(args.steps, done + 500), RECOVERY_SECONDS, job, run, step_log)
        false_alarms = job.recoveries() - before
    bound = max(FLOOR_SECONDS, FACTOR * max(r["p99_step"] for r in rows))
    result = {
        "hangs": rows, "bound": bound, "undisturbed_steps": args.steps, "false_alarms": false_alarms,
        "load": os.getloadavg()[0],
    }  # fmt: skip
    report.write("hang", result, build_report(result), args.out)
    for kind, times in detection_times(rows).items():
        print_line(
            f"{kind}: detected after {statistics.median(times):.2f} s, at worst {max(times):.2f} s; bound {bound:.2f} s"
        )
    print_line(f"{false_alarms} false alarms in {args.steps} steps")
    shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
