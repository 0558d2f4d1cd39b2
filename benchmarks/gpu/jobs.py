"""Runs the jobs of `script.py` under torchrun and disttrain, and times them from their step logs."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil  # type: ignore[import-untyped]

from benchmarks.goodput.analysis import compute_best_interval
from benchmarks.gpu import INTERVAL_FILE
from benchmarks.gpu.analysis import compute_kill_cost, compute_mean_step, compute_save_cost
from benchmarks.recovery.step_log import StepLog, StepRecord
from benchmarks.recovery.systems.base import START_SECONDS, Run, RunningJob, System, wait_until
from benchmarks.recovery.systems.torchrun import Torchrun
from benchmarks.scripts.results import create_work_directory
from benchmarks.scripts.systems import LocalDisttrain

SCRIPT = str(Path(__file__).with_name("script.py"))
KILLS = 2
SAVES = 3
MIN_SAVE_SECONDS = 0.001
"""The step log cannot resolve a smaller cost."""
_SKIPPED_SAVES = 2
"""The first saves allocate and register their memory."""
_SECONDS_PER_FAILURE = 120
"""The failure rate for which the rival's interval is chosen."""
_ENV = {"THP_MEM_ALLOC_ENABLE": "1", "RES_OPTIONS": "attempts:0"}
"""torchrun gets the agent's huge pages, and its restarts wait for no name server."""


@dataclass(frozen=True, slots=True)
class TimedJob:
    """A job that trains. `seconds` is the length of a timed period, from which all other periods follow."""

    running: RunningJob
    run: Run
    log: StepLog
    seconds: float

    def wait_for(self, condition: Callable[[list[StepRecord]], object]) -> list[StepRecord]:
        """Return the log once it meets a condition."""
        wait_until(lambda: bool(condition(self.log.refresh().records)), START_SECONDS, self.running, self.run, 0.2)
        return self.log.records

    def time_steps(self) -> float:
        """Return the mean seconds of a step after a warm-up, including any snapshots."""
        time.sleep(self.seconds / 2)
        first = len(self.log.refresh().records)
        time.sleep(self.seconds)
        return compute_mean_step(self._check_undisturbed()[first:])

    def time_saves(self, count_saves: Callable[[StepRecord], int]) -> tuple[float, float]:
        """Return the seconds that a save costs, and those between two saves."""
        self.wait_for(lambda records: count_saves(records[-1]) > _SKIPPED_SAVES + SAVES)
        records = self._check_undisturbed()
        # Each interval begins with the step before the first one that a save can delay.
        start, end = (
            sum(count_saves(each) <= saves for each in records) for saves in (_SKIPPED_SAVES, _SKIPPED_SAVES + SAVES)
        )
        timed = records[start - 1 : end]
        return max(compute_save_cost(timed, SAVES), MIN_SAVE_SECONDS), (timed[-1].at - timed[0].at) / 1e9 / SAVES

    def time_kills(self, step_seconds: float) -> list[float]:
        """Kill the rank at random times, which are the same for each job, and return the seconds that each has cost."""
        rng = random.Random(0)
        return [self._time_kill(rng.uniform(0, self.seconds), step_seconds) for _ in range(KILLS)]

    def _time_kill(self, delay: float, step_seconds: float) -> float:
        time.sleep(delay)
        rank = psutil.Process(self.log.refresh().pid(0))
        for process in (rank, *rank.children(recursive=True)):  # The rival's writer would outlive its rank.
            with suppress(psutil.NoSuchProcess):
                process.kill()
        records = self.wait_for(lambda records: compute_kill_cost(records, rank.pid, step_seconds) is not None)
        return compute_kill_cost(records, rank.pid, step_seconds) or 0

    def check_snapshot(self, after_step: int = 0) -> None:
        """Exit unless the job's status shows a snapshot after this step, because an unprotected job would look fast."""
        self.wait_for(lambda _: (self.running.last_recovery()["snapshot"] or {}).get("step", 0) > after_step)

    def _check_undisturbed(self) -> list[StepRecord]:
        records = self.log.refresh().records
        if len({record.pid for record in records}) > 1 or not self.running.is_alive():
            raise SystemExit(f"The job has restarted or ended without a kill. Its logs are in {self.run.folder}.")
        return records


@contextmanager
def _start(system: System, seconds: float, *, is_saving: bool = False) -> Iterator[TimedJob]:
    with create_work_directory() as folder:
        if is_saving:
            (folder / INTERVAL_FILE).write_text("1")
        run = Run(folder=folder, megabytes=0, every_steps=0, ranks=1)
        with system.train(run) as running:
            job = TimedJob(running, run, StepLog(run.step_log), seconds)
            job.wait_for(bool)
            yield job


def time_torchrun(program: str, seconds: float) -> float:
    """Return the seconds of a step under torchrun without saves."""
    with _start(Torchrun([SCRIPT, program], _ENV), seconds) as job:
        return job.time_steps()


def time_defaults(program: str, seconds: float, *, has_kills: bool = False) -> tuple[float, list[float]]:
    """Return the seconds of a step with disttrain's defaults, and those that each later kill has cost."""
    with _start(LocalDisttrain([SCRIPT, program], _ENV, {"resumeLoops": program != "trainer"}), seconds) as job:
        step_seconds = job.time_steps()
        job.check_snapshot()
        return step_seconds, job.time_kills(step_seconds) if has_kills else []


def time_snapshot(seconds: float, step_seconds: float) -> float:
    """Return the seconds that one snapshot of the Llama costs, in a job without periodic checkpoints."""
    every_steps = max(8, math.ceil(seconds / 4 / step_seconds))
    recovery = {"resumeLoops": True, "snapshotEverySteps": every_steps}
    spec = {"checkpoint": {"volume": {"size": "10Gi"}, "everySteps": 10**9}}
    with _start(LocalDisttrain([SCRIPT, "llama"], _ENV, recovery, spec), seconds) as job:
        cost, _ = job.time_saves(lambda record: record.step // every_steps)
        job.check_snapshot(after_step=(_SKIPPED_SAVES + SAVES - 1) * every_steps)
        return cost


def time_rival(seconds: float, step_seconds: float) -> tuple[float, float, list[float]]:
    """Return the seconds that one save of the rival costs, its best interval, and the seconds that each kill costs."""
    with _start(Torchrun([SCRIPT, "llama"], _ENV), seconds, is_saving=True) as job:
        cost, write_seconds = job.time_saves(lambda record: record.samples[0])
        interval = max(compute_best_interval(cost, _SECONDS_PER_FAILURE), write_seconds)
        (pending := job.run.folder / "interval.new").write_text(str(math.ceil(interval / step_seconds)))
        pending.replace(job.run.folder / INTERVAL_FILE)
        return cost, interval, job.time_kills(step_seconds)
