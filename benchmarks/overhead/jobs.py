"""Runs one job of a client on the slow volume, with disttrain or with torchrun, and returns its measurements."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.goodput import analysis
from benchmarks.goodput.analysis import RANKS
from benchmarks.goodput.jobs import NEVER, SLOW_POLL_SECONDS, build_environment, read_updates
from benchmarks.overhead import volume
from benchmarks.recovery.step_log import NO_DIGEST, StepLog, StepRecord
from benchmarks.recovery.systems.base import START_SECONDS, LaunchedJob, Run, wait_until
from benchmarks.recovery.systems.torchrun import Torchrun
from benchmarks.scripts.results import create_work_directory
from benchmarks.scripts.systems import OURS, LocalDisttrain

LOOP, TASK = "loop", "task"
CLIENTS = (LOOP, "trainer", "lightning", TASK)
LEAD_STEPS = 3
"""How many steps before its first write a checkpoint may begin to cost time, because it copies the state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One job without faults.

    Attributes:
        system: disttrain or torchrun, which runs the loop in place of a task.
        save_steps: The steps between checkpoints. With 0, disttrain has its default and torchrun never saves.
        save_seconds: The seconds between disttrain's checkpoints, instead of `save_steps`.
        snapshot_steps: The steps between disttrain's snapshots, or 0 for the default.
    """

    client: str
    system: str
    megabytes: int
    pass_seconds: float
    steps: int
    save_steps: int = 0
    save_seconds: int = 0
    snapshot_steps: int = 0


def _get_script(client: str) -> str:
    if client == TASK:
        client = LOOP
    return str(Path(__file__).with_name(f"{client}_script.py"))


def _build_system(job: Job, folder: Path) -> LocalDisttrain | Torchrun:
    environment = build_environment(job.pass_seconds) | volume.limit_volume(folder) | {"BENCH_STEPS": str(job.steps)}
    if job.system != OURS:
        return Torchrun([_get_script(job.client)], environment | {"BENCH_SAVE_STEPS": str(job.save_steps)})
    recovery: dict[str, Any] = {}
    spec: dict[str, Any] = {"checkpoint": {"volume": {"size": "10Gi"}}}
    if job.client == LOOP:
        recovery["resumeLoops"] = True
    if job.client == TASK:
        spec |= {"command": None, "entrypoint": "benchmarks.overhead.task:build"}
        # Otherwise DDP gets a wrapper of the model, and would exchange the gradients of the body too.
        spec["strategy"] = {"synchronization": {"staticGraph": True}}
    if job.save_steps:
        spec["checkpoint"]["everySteps"] = job.save_steps
    if job.save_seconds:
        spec["checkpoint"]["everySeconds"] = job.save_seconds
    if job.snapshot_steps:
        recovery["snapshotEverySteps"] = job.snapshot_steps
    return LocalDisttrain([_get_script(job.client)], environment, recovery, spec)


@contextmanager
def _launch(job: Job) -> Iterator[tuple[LaunchedJob, Run, int]]:
    """Start a job, and yield the time of its launch in nanoseconds."""
    with create_work_directory() as folder:
        run = Run(folder=folder, megabytes=job.megabytes, every_steps=NEVER, ranks=RANKS)
        system = _build_system(job, folder)
        launch = time.monotonic_ns()
        with system.train(run) as running:
            yield running, run, launch


def _read_steps(run: Run) -> list[StepRecord]:
    """Return the steps of rank zero."""
    records = StepLog(run.step_log).refresh().records
    if len({record.pid for record in records}) != RANKS:
        raise SystemExit(f"The job has restarted without a fault. Its logs are in {run.folder}.")
    return [record for record in records if record.rank == 0]


def time_whole_job(job: Job) -> dict[str, Any]:
    """Run a job from its launch to the launcher's exit."""
    with _launch(job) as (running, run, launch):
        exit_code = running.wait(START_SECONDS + 2 * job.steps)
        end = time.monotonic_ns()
        if exit_code != 0 or len(steps := _read_steps(run)) != job.steps:
            raise SystemExit(f"The job has not made all of its steps and succeeded. Its logs are in {run.folder}.")
        written, stored = volume.read_written_bytes(run.folder), volume.count_stored_bytes(run.folder)
        if written < 0.95 * stored - 10**6:
            raise SystemExit(f"Only {written} of the {stored} bytes in {run.folder} were written at the limited rate.")
        return {
            "seconds": (end - launch) / 1e9,
            "start_seconds": (steps[0].at - launch) / 1e9,
            "exit_seconds": (end - steps[-1].at) / 1e9,
            "median_step_seconds": median(seconds for seconds, _ in analysis.list_steady_steps(steps)),
            "update_seconds": analysis.estimate_update(read_updates(run)),
            "written_bytes": written,
            "stored_bytes": stored,
            "digest": [step.digest for step in steps if step.digest != NO_DIGEST][-1],
        }


def time_checkpoints(job: Job, count: int, window: int, min_bytes: int) -> dict[str, list[float]]:
    """Run a job until `describe_checkpoints` has `count` results, which is before its last step."""
    with _launch(job) as (running, run, _):

        def describe() -> dict[str, list[float]]:
            steps = [record for record in log.refresh().records if record.rank == 0]
            return describe_checkpoints(steps, window, min_bytes)

        log, seconds = StepLog(run.step_log), START_SECONDS + 2 * job.steps
        wait_until(lambda: len(describe()["bytes"]) >= count, seconds, running, run, SLOW_POLL_SECONDS)
        return describe_checkpoints(_read_steps(run), window, min_bytes)


def describe_checkpoints(steps: Sequence[StepRecord], window: int, min_bytes: int) -> dict[str, list[float]]:
    """Return the seconds that each checkpoint has added, and the bytes that were written in those steps. Pure.

    A checkpoint's `window` steps begin `LEAD_STEPS` before the first that writes `min_bytes`. Both figures are
    differences from the next window, so a write that outlasts the first one lowers the bytes.
    """
    result: dict[str, list[float]] = {"added_seconds": [], "bytes": []}
    index = LEAD_STEPS + 1
    while index - LEAD_STEPS - 1 + 2 * window < len(steps):
        if steps[index].samples[0] - steps[index - 1].samples[0] < min_bytes:
            index += 1
            continue
        before, middle, end = steps[index - LEAD_STEPS - 1 :: window][:3]
        result["added_seconds"].append(round((2 * middle.at - before.at - end.at) / 1e9, 4))
        result["bytes"].append(2 * middle.samples[0] - before.samples[0] - end.samples[0])
        index += 2 * window - LEAD_STEPS
    return result
