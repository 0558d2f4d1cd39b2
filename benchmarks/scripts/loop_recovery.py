"""`loop_recovery`: from SIGKILL to the end of the first new step of an unchanged DDP loop, against tuned torchrun.

The two take turns. The kills are spread evenly over the steps between two saves, and over the duration of a step.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.recovery.systems.base import run_python
from benchmarks.recovery.systems.torchrun import SEPARATE_STORES
from benchmarks.report import Report
from benchmarks.scripts.loop_script import SAVE_STEPS
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.targets import is_met
from tests.support.harness.local_run import LocalRun, build_environment

SCRIPT = str(Path(__file__).with_name("loop_script.py"))
OURS, BASELINE = "disttrain", "torchrun"
TARGET = "<= 0.2"
TRIALS = 7
_TIMEOUT_SECONDS = 300


class StepEnd(NamedTuple):
    """A line of the script's log. `at` is in monotonic seconds."""

    step: int
    rank: int
    pid: int
    at: float


def read_steps(folder: Path) -> list[StepEnd]:
    """Return the steps that the ranks have ended."""
    log = folder / "steps.txt"
    lines = log.read_text().split("\n")[:-1] if log.exists() else []
    return [StepEnd(int(step), int(rank), int(pid), float(at)) for step, rank, pid, at in map(str.split, lines)]


def wait_for_step(folder: Path, step: int, after: float = 0.0) -> dict[int, StepEnd]:
    """Wait until both ranks have ended a step in a process that made its first one after a given time."""
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        steps = read_steps(folder)
        old = {end.pid for end in steps if end.at <= after}
        if len(ends := {end.rank: end for end in steps if end.step == step and end.pid not in old}) == 2:
            return ends
        time.sleep(0.02)
    raise SystemExit(f"step {step} was not reached; the logs are in {folder}")


def start_job(name: str, folder: Path) -> AbstractContextManager[Any]:
    """Start the script on two ranks. disttrain has its default settings, except for a failure budget that lasts."""
    folder.mkdir()
    if name == OURS:
        recovery = {"resumeLoops": True, "budget": {"failures": 1000}}
        checkpoint = {"volume": {"size": "10Gi"}}
        return LocalRun(
            folder,
            ["python", SCRIPT, str(folder)],
            workers=2,
            checkpoint=checkpoint,
            recovery=recovery,
            snapshot_steps=None,
        )
    options = ["--standalone", "--nproc-per-node=2", "--max-restarts=1000", "--monitor-interval=0.1"]
    argv = ["-m", "torch.distributed.run", *options, SCRIPT, str(folder)]
    return run_python(argv, build_environment(SEPARATE_STORES), folder / "torchrun.log")


def measure(name: str, folder: Path, trials: Sequence[int]) -> Iterator[dict[str, Any]]:
    """Run one job, kill its ranks in rotation, and yield one sample per kill."""
    with start_job(name, folder):
        for trial in trials:
            step = SAVE_STEPS + int(SAVE_STEPS * (trial + 0.5) / TRIALS)
            victim = wait_for_step(folder, step)[trial // 2 % 2]
            times = [wait_for_step(folder, earlier)[victim.rank].at for earlier in range(step - 3, step + 1)]
            step_seconds = statistics.median(after - before for before, after in pairwise(times))
            time.sleep(max(0, victim.at + step_seconds * (3 * trial % TRIALS + 0.5) / TRIALS - time.monotonic()))
            killed_at = time.monotonic()
            os.kill(victim.pid, signal.SIGKILL)
            done = max(end.step for end in read_steps(folder) if end.pid == victim.pid)
            ended_at = max(end.at for end in wait_for_step(folder, done + 1, killed_at).values())
            old = {end.pid for end in read_steps(folder) if end.at <= killed_at}
            lost = len({end.step for end in read_steps(folder) if end.pid not in old and end.step <= done})
            yield {"step": step, "step_seconds": step_seconds, "seconds": ended_at - killed_at, "lost": lost}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=TRIALS, help=f"kills per system; only {TRIALS} is recorded")
    trials = range(parser.parse_args().trials)
    samples: dict[str, list[dict[str, Any]]] = {OURS: [], BASELINE: []}
    with create_work_directory() as directory:
        turns = [(OURS, trials[::2]), (BASELINE, trials[::2]), (BASELINE, trials[1::2]), (OURS, trials[1::2])]
        for turn, (name, part) in enumerate(turns):
            samples[name] += measure(name, directory / str(turn), part) if part else []
    groups = {name: [sample["seconds"] for sample in samples[name]] for name in samples}
    medians = {name: statistics.median(groups[name]) for name in samples}
    steps = {name: statistics.median(sample["step_seconds"] for sample in samples[name]) for name in samples}
    lost = {name: sum(sample["lost"] for sample in samples[name]) for name in samples}
    ratio = medians[OURS] / medians[BASELINE]
    result = TargetResult(
        value=ratio,
        target=TARGET,
        met=is_met(ratio, TARGET),
        ours=f"{medians[OURS]:.2f} s",
        baseline=f"{medians[BASELINE]:.2f} s (torchrun)",
        n=len(trials),
        note=f"Steps repeated: {lost[OURS]} against {lost[BASELINE]}. A step takes {steps[OURS]:.2f} s, and "
        f"{steps[BASELINE]:.2f} s under torchrun.",
        command="make bench NAME=loop-recovery",
    )
    rows = [[name, *(f"{value:.2f}" for value in (medians[name], max(groups[name]), steps[name]))] for name in samples]
    columns = ("system", "recovery p50", "worst", "step time")
    report = Report(columns=columns, rows=rows, groups=groups, label="seconds to the end of the first new step")
    publish("loop_recovery", samples, report, result, is_full_run=len(trials) == TRIALS)


if __name__ == "__main__":
    main()
