"""Runs trials as local jobs, and puts what the status says next to what the program's log says."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from benchmarks.detection.programs import TRIALS
from benchmarks.detection.trial import DETERMINISTIC, SNAPSHOT_STEPS, Recovery, Trial, read_recoveries
from tests.support.harness.local_run import LocalRun, find_condition


@dataclass(frozen=True)
class JobResult:
    """The final `RecoveryExact` condition and `status.recovery.checks` of a job, and its recoveries."""

    status: str
    reason: str
    checks: dict[str, Any]
    recoveries: list[Recovery]

    @property
    def has_changed(self) -> bool:
        """Whether any recovery has changed the next five steps."""
        return any(recovery.has_changed for recovery in self.recoveries)

    @property
    def is_reported(self) -> bool:
        """Whether the condition is False. Unknown is not a report."""
        return self.status == "False"


def run_trial(folder: Path, trial: Trial) -> JobResult:
    """Run one job. It has no checkpoints, because each would take a further snapshot."""
    script = Path(__file__).with_name(f"{trial.client}_script.py")
    is_task = trial.client == "task"
    spec = {"entrypoint": "benchmarks.detection.task:build"} if is_task else {"command": ["python", script]}
    recovery = {"spares": False, "budget": {"failures": trial.faults}}
    spec |= {"workers": 1, "processesPerWorker": trial.ranks, "checkpoint": None, "recovery": recovery}
    variables = {"BENCH_FOLDER": str(folder), "BENCH_TRIAL": json.dumps(asdict(trial)), "GLOO_SOCKET_IFNAME": "lo"}
    with redirect_stdout(None), LocalRun(folder, env=variables, snapshot_steps=SNAPSHOT_STEPS, **spec) as run:
        job = run.wait(600)
    if job["status"]["state"] != "Succeeded":
        raise RuntimeError(f"The job in {folder} has failed:\n{run.log[-6000:]}")
    recoveries = read_recoveries(folder, trial)
    condition = find_condition(job, "RecoveryExact")
    return JobResult(condition["status"], condition["reason"], job["status"]["recovery"]["checks"], recoveries)


def measure_program(folder: Path, name: str, precisions: Sequence[str]) -> dict[str, JobResult]:
    """Return the result of each mode. Sums in a random order run only if the recovery is wrong."""
    results = {DETERMINISTIC: run_trial(folder / DETERMINISTIC, TRIALS[name])}
    for mode in precisions if results[DETERMINISTIC].has_changed else ():
        results[mode] = run_trial(folder / mode, replace(TRIALS[name], mode=mode))
    return results


def measure_model(folder: Path, model: str, precisions: Sequence[str], faults: int) -> dict[str, list[JobResult]]:
    """Return jobs with a total of `faults` right recoveries for each precision. Each has at most one false alarm."""
    if run_trial(folder / DETERMINISTIC, Trial(model=model)).has_changed:
        raise RuntimeError(f"The recovery in {folder} is wrong, so an alarm for the model {model} would not be false.")
    results: dict[str, list[JobResult]] = {mode: [] for mode in precisions}
    for mode, jobs in results.items():
        while remaining := faults - sum(len(job.recoveries) for job in jobs):
            trial = Trial(model=model, mode=mode, faults=remaining, seed=len(jobs))
            jobs.append(cut_after_alarm(run_trial(folder / f"{mode}-{trial.seed}", trial)))
    return results


def cut_after_alarm(job: JobResult) -> JobResult:
    """Remove the recoveries after the first alarm, because the condition stays False whatever their outcome."""
    if not job.is_reported:
        return job
    # The state check names no step, so its alarm counts against the first recovery.
    match = None if job.checks.get("notRestored") else re.search(r"step (\d+)", job.checks["difference"])
    return replace(job, recoveries=job.recoveries[: int(match[1]) // SNAPSHOT_STEPS if match else 1])
