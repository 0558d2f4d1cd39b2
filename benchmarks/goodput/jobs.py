"""Runs one job of the goodput benchmark, and returns its measurements."""

from __future__ import annotations

import os
import shutil
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks.goodput import analysis
from benchmarks.goodput.analysis import RANKS, Kill
from benchmarks.recovery.step_log import NO_DIGEST, StepLog, StepRecord, complete_steps, find_recovery
from benchmarks.recovery.systems.base import POLL_SECONDS, START_SECONDS, Run, RunningJob, System, wait_until
from benchmarks.recovery.systems.torchft import Torchft
from benchmarks.recovery.systems.torchrun import Torchrun
from benchmarks.scripts.results import create_work_directory
from benchmarks.scripts.systems import SHARED_ENV, LocalDisttrain

SCRIPT = Path(__file__).with_name("script.py")
TORCHFT_PROGRAM = ("-m", "benchmarks.goodput.torchft_script")
REFERENCE, OURS, TUNED, TORCHFT = "torchrun", "disttrain", "tuned-torchrun", "torchft"
PASS_SECONDS = 0.25
WARM_UP_STEPS = 20
"""The first steps of a job without kills, which are not timed."""
NEVER = 10**9
_TUNING_SAVES, _SKIPPED_SAVES = 8, 2
_TUNING_STEPS = 8
"""The steps between saves while their cost is measured. A write must end within half of them."""
_MIN_SAVE_SECONDS = 0.005
"""The tuning cannot resolve a smaller cost."""
SLOW_POLL_SECONDS = 0.5
_ENV = SHARED_ENV | {"RES_OPTIONS": "attempts:0"}
"""torch's store looks up the name of each client, so a slow name server would delay the rivals' restarts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One job. It is timed for `seconds` after its first step or, without kills, after its warm-up."""

    system: str
    megabytes: int
    pass_seconds: float
    seconds: float
    kills: Sequence[Kill] = ()

    @property
    def environment(self) -> dict[str, str]:
        return build_environment(self.pass_seconds)


def build_environment(pass_seconds: float) -> dict[str, str]:
    """Return the environment variables that the workload needs beyond those of its `Run`."""
    return _ENV | {"BENCH_PASS_SECONDS": str(pass_seconds)}


def read_updates(run: Run) -> list[float]:
    """Return the seconds of the optimizer's arithmetic in each step of each rank."""
    return [float(line) for line in (run.folder / "updates.log").read_text().split("\n")[:-1]]


def build_system(job: Job, save_steps: int = 0) -> System:
    """Return the job's system. `save_steps` applies to torchrun, which never saves for 0."""
    if job.system == OURS:
        return LocalDisttrain([str(SCRIPT)], job.environment, {"resumeLoops": True})
    if job.system == TORCHFT:
        return Torchft(TORCHFT_PROGRAM, job.environment)
    return Torchrun([str(SCRIPT)], job.environment | {"BENCH_SAVE_STEPS": str(save_steps)})


@contextmanager
def start_job(system: System, megabytes: int) -> Iterator[tuple[RunningJob, Run, StepLog]]:
    """Start a job, and wait until all of its ranks have made a step together."""
    with create_work_directory() as folder:
        run = Run(folder=folder, megabytes=megabytes, every_steps=NEVER, ranks=RANKS)
        log = StepLog(run.step_log)
        with system.train(run) as running:
            wait_until(lambda: bool(_list_full_steps(log.refresh().records)), START_SECONDS, running, run)
            yield running, run, log


def _list_full_steps(records: Sequence[StepRecord]) -> list[tuple[int, int]]:
    return [(at, step) for at, step, world_size in complete_steps(records) if world_size == RANKS]


def train_until(system: System, megabytes: int, step: int) -> list[StepRecord]:
    """Run a job until all ranks have ended a step, and return its log."""
    with start_job(system, megabytes) as (running, run, log):
        wait_until(lambda: log.refresh().latest_step > step, START_SECONDS + step, running, run, SLOW_POLL_SECONDS)
    return log.records


def tune_torchrun(job: Job) -> dict[str, float]:
    """Measure what an overlapped save costs, and choose the best interval for the job's failure rate."""
    every_steps = _TUNING_STEPS
    last_step = (_SKIPPED_SAVES + _TUNING_SAVES + 1) * every_steps - 1
    records = train_until(build_system(job, every_steps), job.megabytes, last_step)
    ends = {step: at / 1e9 for at, step in _list_full_steps(records)}
    save, step = map(mean, zip(*analysis.list_pauses(ends, every_steps, _SKIPPED_SAVES), strict=True))
    interval = analysis.compute_best_interval(max(save, _MIN_SAVE_SECONDS), job.seconds / len(job.kills))
    return {"step_seconds": step, "save_seconds": save, "save_steps": max(1, round(interval / step))}


def has_undisturbed_weights(job: Job, records: Sequence[StepRecord]) -> bool:
    """Return whether all logged digests equal those of a torchrun job without faults, which takes a few seconds."""
    digests = {(record.step, record.digest) for record in records if record.digest != NO_DIGEST}
    system = Torchrun([str(SCRIPT)], _ENV | {"BENCH_PASS_SECONDS": "0", "BENCH_ONLY_SAMPLE": "1"})
    expected = train_until(system, job.megabytes, max(record.step for record in records))
    return bool(digests) and digests <= {(record.step, record.digest) for record in expected}


def _sleep_until(nanoseconds: float) -> None:
    time.sleep(max(0, nanoseconds - time.monotonic_ns()) / 1e9)


def _inject_kills(log: StepLog, kills: Sequence[Kill], start: int, end: int) -> dict[int, int]:
    """Return the killed rank by the time in nanoseconds. A kill waits while the job is still restarting."""
    killed: dict[int, int] = {}
    for seconds, rank in kills:
        _sleep_until(start + seconds * 1e9)
        while (now := time.monotonic_ns()) < end:
            latest = {record.rank: record for record in log.refresh().records}
            if all(record.at > max(killed, default=0) for record in latest.values()):
                with suppress(ProcessLookupError):
                    os.kill(latest[rank].pid, signal.SIGKILL)
                    killed[now] = rank
                    break
            time.sleep(POLL_SECONDS)
    return killed


def _describe_kills(records: Sequence[StepRecord], killed: Mapping[int, int], start: int) -> list[dict[str, Any]]:
    kills = []
    for at, rank in killed.items():
        kills.append({"at": round((at - start) / 1e9, 2), "rank": rank})
        if recovery := find_recovery(records, at, rank):
            kills[-1] |= {"first_step_seconds": round(recovery.again_at, 2), "repeated": recovery.recomputed}
    return kills


def measure(job: Job, logs: Path) -> dict[str, Any]:
    """Run a job, and copy its logs into a folder. A job that stalls is counted as it is."""
    result: dict[str, Any] = {}
    if job.system == TUNED:
        result["tuning"] = tune_torchrun(job)
    system = build_system(job, result["tuning"]["save_steps"] if job.system == TUNED else 0)
    with start_job(system, job.megabytes) as (running, run, log):
        start, _ = _list_full_steps(log.records)[0]
        if not job.kills:
            wait_until(lambda: log.refresh().latest_step > WARM_UP_STEPS + 1, START_SECONDS, running, run)
            start, _ = _list_full_steps(log.records)[WARM_UP_STEPS]
        end = start + int(job.seconds * 1e9)
        killed = _inject_kills(log, job.kills, start, end)
        _sleep_until(end)
        if not running.is_alive():
            raise SystemExit(f"The job of {job.system} has ended. Its logs are in {run.folder}.")
        records = list(log.refresh().records)
        updates = read_updates(run)
        result["status"] = dict(running.last_recovery())
        logs.mkdir(parents=True, exist_ok=True)
        for file in run.folder.glob("*.log"):
            shutil.copy(file, logs)
    if not job.kills:
        if len({record.pid for record in records}) != RANKS or end - records[-1].at > 10e9:
            raise SystemExit(f"The job of {job.system} has restarted or stalled without a kill. See {logs}.")
        end, _ = _list_full_steps(records)[-1]  # A partial step would bias the rate of so short a job.
        updates = updates[RANKS * (WARM_UP_STEPS + 1) :]
    elif job.system != TORCHFT:
        result["has_undisturbed_weights"] = has_undisturbed_weights(job, records)
    longest = sorted(analysis.list_steady_steps(records), reverse=True)[:8]
    return result | {
        "counts": asdict(analysis.count_steps(records, start, end)),
        "update_seconds": analysis.estimate_update(updates),
        "kills": _describe_kills(records, killed, start),
        "longest_steps": [[step, round(seconds, 2)] for seconds, step in longest],
    }
