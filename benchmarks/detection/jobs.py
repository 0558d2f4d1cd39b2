"""Runs trials as local jobs, and puts what the status says next to what the program's log says."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import redirect_stdout
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from benchmarks.detection.outcomes import read_verdicts
from benchmarks.detection.trial import REPEATED_STEPS, SNAPSHOT_STEPS, Recovery, Trial, read_recoveries
from dev.overlays import ensure_overlay
from support.harness.local_run import LocalRun, build_environment, find_condition, reference_digests, with_fault

MEGATRON = {"megatron_views": ("data", "--bf16"), "megatron_generators": ("data", "--bf16", "--whole-optimizer")}
"""The arguments of Megatron's script for each wrong recovery."""
VERDICTS = ("True", "Unknown", "False")
_MEGATRON_SNAPSHOT_STEPS = 10


@dataclass(frozen=True)
class JobResult:
    """The final `RecoveryExact` condition and `status.recovery.checks` of a job, and its recoveries.

    Attributes:
        verdicts: The value that the condition would have after each recovery alone.
    """

    trial: Trial
    status: str
    reason: str
    checks: dict[str, Any]
    recoveries: list[Recovery]
    verdicts: tuple[str, ...]

    @property
    def has_changed(self) -> bool:
        """Whether any recovery has changed the next five steps."""
        return any(recovery.has_changed for recovery in self.recoveries)


def run_trial(folder: Path, trial: Trial) -> JobResult:
    """Run one job, unless the folder has its result already."""
    path = folder / "result.json"
    if not path.exists():
        shutil.rmtree(folder, ignore_errors=True)
        run = _run_megatron if trial.program in MEGATRON else _run_workload
        path.write_text(json.dumps(run(folder, trial), default=asdict))
    job, rows = json.loads(path.read_text())
    recoveries = [Recovery(**row) for row in rows]
    by_step = read_verdicts(folder)
    verdicts = tuple(by_step[recovery.step] for recovery in recoveries)
    condition = find_condition(job, "RecoveryExact")
    if condition["status"] != max(verdicts, key=VERDICTS.index):
        raise RuntimeError(f"The job in {folder} has the verdicts {verdicts}, but the condition {condition}.")
    checks = job["status"]["recovery"]["checks"]
    return JobResult(trial, condition["status"], condition["reason"], checks, recoveries, verdicts)


def _run_workload(folder: Path, trial: Trial) -> tuple[dict[str, Any], list[Recovery]]:
    script = Path(__file__).with_name(f"{trial.client}_script.py")
    is_task = trial.client == "task"
    spec: dict[str, Any] = (
        {"entrypoint": "benchmarks.detection.task:build"} if is_task else {"command": ["python", script]}
    )
    # The benchmark measures what the first repetition detects, so the job must not go back.
    spec["recovery"] = {"resumeLoops": trial.client == "loop", "allowIncomplete": True}
    return _run_job(folder, trial, {}, snapshot_steps=SNAPSHOT_STEPS, **spec).job, read_recoveries(folder, trial)


def _run_megatron(folder: Path, trial: Trial) -> tuple[dict[str, Any], list[Recovery]]:
    path = os.pathsep.join([str(ensure_overlay("megatron")), build_environment()["PYTHONPATH"]])
    env = {"PYTHONPATH": path, "TORCHDYNAMO_DISABLE": "1"}
    script = ("megatron_loop.py", *MEGATRON[trial.program])
    restored = _MEGATRON_SNAPSHOT_STEPS
    command = with_fault("kill", 1, restored + REPEATED_STEPS, *script)
    command.insert(1, str(Path(__file__).with_name("megatron_script.py")))
    recovery = {"resumeLoops": True, "allowIncomplete": True}
    run = _run_job(folder, trial, env, command=command, snapshot_steps=restored, recovery=recovery)
    return run.job, [Recovery(restored, run.digests != reference_digests(*script, env=env), [])]


def _run_job(folder: Path, trial: Trial, env: dict[str, str], **spec: Any) -> LocalRun:
    """Run a job to its end. It has no periodic checkpoints, because each would take a further snapshot."""
    recovery = {"budget": {"failures": trial.faults}, **spec.get("recovery", {})}
    checkpoint = {"everySteps": 10**6} if "entrypoint" in spec else None  # A local task always has a volume.
    spec |= {"workers": 1, "processesPerWorker": trial.ranks, "checkpoint": checkpoint, "recovery": recovery}
    variables = {"BENCH_FOLDER": str(folder), "BENCH_TRIAL": json.dumps(asdict(trial)), "GLOO_SOCKET_IFNAME": "lo"}
    with redirect_stdout(None), LocalRun(folder, env=env | variables, **spec) as run:
        job = run.wait(600)
    if job["status"]["state"] != "Succeeded":
        raise RuntimeError(f"The job in {folder} has failed:\n{run.log[-6000:]}")
    return run
