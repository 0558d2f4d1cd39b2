"""`goodput_under_faults`: useful steps in 20 minutes with ten killed ranks, relative to torchrun without faults."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks import targets
from benchmarks.goodput import report
from benchmarks.goodput.analysis import RANKS, Kill, compute_best_interval, count_steps, draw_kills, estimate_save
from benchmarks.goodput.report import ARMS, NAME, OURS, REFERENCE, TORCHFT, TUNED, Results
from benchmarks.recovery.session import POLL_SECONDS, START_SECONDS, wait_for_step, wait_until
from benchmarks.recovery.step_log import StepLog
from benchmarks.recovery.systems.base import Run, RunningJob, System
from benchmarks.recovery.systems.torchft import Torchft
from benchmarks.recovery.systems.torchrun import Torchrun
from benchmarks.report import RESULTS
from benchmarks.scripts.results import create_work_directory, record_result
from benchmarks.scripts.systems import SHARED_ENV, LocalDisttrain
from dev.access import REPOSITORY

SCRIPT = Path(__file__).with_name("script.py")
FULL_RUN = {"seconds": 1200, "kills": 10, "segments": 4, "megabytes": 400, "seed": 0}
REFERENCE_SHARE = 0.1
"""The length of the job without faults that precedes each other job, relative to that job."""
WARM_UP_STEPS = 5
TUNING_SAVE_STEPS = 12
TUNING_SAVES = 12
_MIN_SAVE_SECONDS = 0.01
_NEVER = 10**9
_ENV = SHARED_ENV | {"RES_OPTIONS": "attempts:0"}
"""torch's store looks up the name of each client, so a slow name server would delay the rivals' restarts."""


def build_torchrun(save_steps: int) -> System:
    """Return torchrun with asynchronous saves, or without any for 0."""
    return Torchrun([str(SCRIPT)], _ENV | {"BENCH_SAVE_STEPS": str(save_steps)})


@contextmanager
def start_job(system: System, megabytes: int) -> Iterator[tuple[RunningJob, Run, StepLog]]:
    """Start a job, and wait until all of its ranks train together."""
    with create_work_directory() as folder:
        run = Run(folder=folder, megabytes=megabytes, every_steps=_NEVER, ranks=RANKS)
        log = StepLog(run.step_log)

        def is_warm() -> bool:
            return sum(record.world_size == RANKS for record in log.refresh().records) >= RANKS * WARM_UP_STEPS

        with system.train(run) as job:
            wait_until(is_warm, START_SECONDS, job, run)
            yield job, run, log


def tune_torchrun(megabytes: int, seconds_per_failure: float) -> dict[str, float]:
    """Measure what an asynchronous save costs, and choose the best interval for the failure rate."""
    with start_job(build_torchrun(TUNING_SAVE_STEPS), megabytes) as (job, run, log):
        wait_for_step((TUNING_SAVES + 2) * TUNING_SAVE_STEPS + 1, 3 * START_SECONDS, job, run, log)
    step, save = estimate_save(log.records, TUNING_SAVE_STEPS)
    save = max(save, _MIN_SAVE_SECONDS)
    save_steps = max(1, round(compute_best_interval(save, seconds_per_failure) / step))
    return {"step_seconds": step, "save_seconds": save, "save_steps": save_steps}


def _sleep_until(nanoseconds: float) -> None:
    time.sleep(max(0, nanoseconds - time.monotonic_ns()) / 1e9)


def _try_kill(log: StepLog, rank: int, last_kill: int) -> bool:
    """Kill a rank, unless the job is still restarting."""
    latest = {record.rank: record for record in log.refresh().records}
    if all(record.at > last_kill for record in latest.values()):
        with suppress(ProcessLookupError):
            os.kill(latest[rank].pid, signal.SIGKILL)
            return True
    return False


def measure(system: System, megabytes: int, seconds: float, kills: Sequence[Kill]) -> dict[str, Any]:
    """Run one job for some time after its warm-up. A job that stalls is counted as it is."""
    killed_at: list[int] = []
    with start_job(system, megabytes) as (job, run, log):
        start = time.monotonic_ns()
        end = start + int(seconds * 1e9)
        for at, rank in kills:
            _sleep_until(start + at * 1e9)
            while time.monotonic_ns() < end:
                if _try_kill(log, rank, max(killed_at, default=0)):
                    killed_at.append(time.monotonic_ns())
                    break
                time.sleep(POLL_SECONDS)
        _sleep_until(end)
        if not job.is_alive():
            raise SystemExit(f"The job of {system.name} has ended. Its logs are in {run.folder}.")
        log.refresh()
        if not kills:  # Such a job can be so short that a partial step at its end would bias its rate.
            wait_for_step(log.latest_step + 1, START_SECONDS, job, run, log)
            end = time.monotonic_ns()
        return {
            "counts": asdict(count_steps(log.records, start, end, len(killed_at))),
            "killed_at": [round((at - start) / 1e9, 2) for at in killed_at],
            "idle_seconds_at_end": round(max(0, end - log.records[-1].at) / 1e9, 2),
            "facts": dict(job.last_recovery()),
        }


def collect_samples(results: Results, file: Path) -> None:
    """Run the jobs that `results` lacks, and write it to the file after each one."""
    settings = results["settings"]
    if "tuning" not in results:
        results["tuning"] = tune_torchrun(settings["megabytes"], settings["seconds"] / settings["kills"])
    print(f"{TUNED}: {results['tuning']}", flush=True)
    systems: dict[str, System] = {
        REFERENCE: build_torchrun(0),
        OURS: LocalDisttrain(SCRIPT, _ENV, resume_loops=True),
        TUNED: build_torchrun(results["tuning"]["save_steps"]),
        TORCHFT: Torchft(_ENV),
    }
    length = settings["seconds"] / settings["segments"]
    jobs: list[tuple[str, float, list[Kill]]] = []
    for segment, kills in enumerate(draw_kills(*(settings[key] for key in ("seed", "seconds", "kills", "segments")))):
        for arm in reversed(ARMS) if segment % 2 else ARMS:
            jobs += [(REFERENCE, REFERENCE_SHARE * length, []), (arm, length, kills)]
    samples = results["samples"]
    for arm, seconds, kills in jobs[len(samples) :]:
        samples.append({"arm": arm, **measure(systems[arm], settings["megabytes"], seconds, kills)})
        file.write_text(json.dumps(results, indent=1) + "\n")
        print(f"job {len(samples)} of {len(jobs)}: {samples[-1]}", flush=True)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Only a run with the default sizes is recorded.")
    for name, default in FULL_RUN.items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"by default, {default}")
    parser.add_argument("--resume", action="store_true", help="keep the finished jobs and the sizes of the last run")
    options = parser.parse_args()
    if reason := Torchft().find_missing_requirement():
        raise SystemExit(reason)
    file = REPOSITORY / "build" / f"{NAME}.json"
    file.parent.mkdir(exist_ok=True)
    settings = {name: getattr(options, name) for name in FULL_RUN}
    results = json.loads(file.read_text()) if options.resume else {"settings": settings, "samples": []}
    collect_samples(results, file)
    print(report.format_block(results))
    report.plot(results, file.with_suffix(".png"))
    if results["settings"] != FULL_RUN:
        print(f"This was not a full run, so its results are only in {file.parent}.")
        return
    for suffix in (".json", ".png"):
        shutil.copy(file.with_suffix(suffix), RESULTS)
    targets.replace_block(targets.PAGE, "goodput", report.format_block(results))
    record_result(NAME, report.summarize(results))


if __name__ == "__main__":
    main()
