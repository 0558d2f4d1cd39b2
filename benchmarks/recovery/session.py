"""Run one training job, inject faults into it and measure each recovery from the step log."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal

from benchmarks.recovery.step_log import Recovery, StepLog, complete_steps, find_recovery
from benchmarks.recovery.systems.base import RANKS, Run, RunningJob, System

EVERY_STEPS = {4: 50, 40: 20, 400: 10}
"""Checkpoint interval by state size in MB. It is the same for all systems, about one checkpoint per second."""
START_SECONDS = 180.0
RECOVERY_SECONDS = 180.0
FAST_POLL_SECONDS = 0.002
"""Poll interval while waiting for the step at which to inject. Recovery times come from the log, not from polling."""
POLL_SECONDS = 0.05
RECENT_RECORDS = 60
"""Records before a fault to consider (20 steps of 3 ranks). Scanning more would take CPU time from the job."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A SIGKILL or pod deletion, `offset` steps after a checkpoint and `delay` seconds into the following step."""

    target: Literal["rank", "pod"]
    rank: int
    offset: int
    delay: float

    @property
    def kind(self) -> str:
        """The label of this fault in the results."""
        return f"kill rank {self.rank}" if self.target == "rank" else "delete a pod"


def draw_faults(
    seed: int, ranks: Sequence[int], every_steps: int, target: Literal["rank", "pod"] = "rank"
) -> list[Fault]:
    """Draw one fault per entry of `ranks`.

    Faults avoid the two steps before a checkpoint, because the time for its digest would count as recovery.
    """
    rng = random.Random(seed)
    return [Fault(target, r, rng.randrange(1, every_steps - 2), rng.uniform(0, 0.02)) for r in ranks]


def rotate(systems: list[System], by: int) -> list[System]:
    """Rotate the list so that no system always runs first."""
    by %= len(systems)
    return systems[by:] + systems[:by]


@dataclass(frozen=True, slots=True)
class SessionResult:
    """The measurements of one session."""

    samples: list[dict[str, Any]]
    step_seconds: float
    step_log: StepLog


def run_session(
    system: System,
    run: Run,
    faults: Sequence[Fault],
    settle: float,
) -> SessionResult:
    """Start a job, inject the faults and train on to the next checkpoint step.

    Args:
        system: The system that runs the job.
        run: The workload and its directory.
        faults: The faults, in order.
        settle: Seconds to wait after each recovery, so that spares are replaced and reports are written.

    Raises:
        SystemExit: The job did not recover.
    """
    run.folder.mkdir(parents=True)
    step_log = StepLog(run.step_log)
    with system.train(run) as job:
        start = time.monotonic()
        wait_for_step(run.every_steps + 1, START_SECONDS, job, run, step_log)
        ready = time.monotonic() - start
        step_seconds = compute_step_seconds(step_log)
        samples = []
        for fault in faults:
            result = _measure_fault(job, run, step_log, fault, settle, step_seconds)
            samples.append({"arm": system.name, "megabytes": run.megabytes, "start": ready, **result})
        last_step = step_log.latest_step // run.every_steps * run.every_steps + run.every_steps
        wait_for_step(last_step + 1, RECOVERY_SECONDS + last_step * step_seconds, job, run, step_log)
    return SessionResult(samples, step_seconds, step_log.refresh())


def _measure_fault(
    job: RunningJob, run: Run, step_log: StepLog, fault: Fault, settle: float, step_seconds: float
) -> dict[str, Any]:
    settled = step_log.refresh().latest_step + run.every_steps

    def is_due() -> bool:
        step = step_log.refresh().latest_step
        return step > settled and step % run.every_steps == fault.offset and len(step_log.active_ranks) == RANKS

    timeout = RECOVERY_SECONDS + 2 * run.every_steps * step_seconds
    wait_until(is_due, timeout, job, run, FAST_POLL_SECONDS)
    time.sleep(fault.delay)
    result = inject_and_wait(job, run, step_log, fault.rank, None if fault.target == "rank" else job.delete_pod)
    time.sleep(settle)
    timeline = {**asdict(result), "recomputed": result.recomputed, "load": os.getloadavg()[0]}
    return {"fault": fault.kind, "offset": fault.offset, **timeline, "facts": dict(job.last_recovery())}


def inject_and_wait(
    job: RunningJob, run: Run, step_log: StepLog, rank: int, inject: Callable[[int, int], None] | None = None
) -> Recovery:
    """Kill a rank, or call `inject(rank, pid)` if given, and wait for the recovery."""
    pid = step_log.refresh().pid(rank)
    recent = max(0, len(step_log.records) - RECENT_RECORDS)
    at = time.monotonic_ns()
    if inject is not None:
        inject(rank, pid)
    else:
        os.kill(pid, signal.SIGKILL)
    wait_until(
        lambda: find_recovery(step_log.refresh().records[recent:], at, rank) is not None, RECOVERY_SECONDS, job, run
    )
    result = find_recovery(step_log.records[recent:], at, rank)
    if result is None:
        raise AssertionError("the recovery disappeared from the step log")
    return result


def wait_until(
    condition: Callable[[], bool], seconds: float, job: RunningJob, run: Run, every: float = POLL_SECONDS
) -> None:
    """Poll `condition`, and exit if it times out or the job has failed."""
    end = time.monotonic() + seconds
    last_check = time.monotonic()
    while not condition():
        now = time.monotonic()
        if now > end or (now - last_check > 10 and not job.is_alive()):
            raise SystemExit(f"the job stopped training; its logs are in {run.folder}")
        last_check = now if now - last_check > 10 else last_check
        time.sleep(every)


def wait_for_step(goal: int, seconds: float, job: RunningJob, run: Run, step_log: StepLog) -> None:
    """Wait until a rank has finished step `goal`."""
    wait_until(lambda: step_log.refresh().latest_step >= goal, seconds, job, run)


def compute_step_seconds(step_log: StepLog) -> float:
    """Return the median step time in seconds."""
    times = [at for at, _, _ in complete_steps(step_log.records)]
    gaps = sorted(b - a for a, b in zip(times, times[1:], strict=False))
    return gaps[len(gaps) // 2] / 1e9
