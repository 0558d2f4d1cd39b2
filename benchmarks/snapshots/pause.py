"""The training time that one snapshot of 1 GB costs, taken from the script's own step times.

`snapshot_pause` compares the paced loop with an earlier commit. The other workloads have no target, and are compared
with the blocking copy of this commit.
"""

from __future__ import annotations

import json
import math
import re
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mean, median, stdev
from typing import Any

from benchmarks import targets
from benchmarks.checkout import export_commit
from benchmarks.goodput import jobs
from benchmarks.goodput.analysis import RANKS, list_pauses
from benchmarks.recovery.step_log import StepLog
from benchmarks.recovery.systems.base import START_SECONDS, Run, System, source_path, wait_until
from benchmarks.report import RESULTS
from benchmarks.scripts.results import TargetResult, create_work_directory, read_commit, record_result
from benchmarks.scripts.systems import SHARED_ENV, TRAINER_SCRIPT, LocalDisttrain
from benchmarks.snapshots import large
from benchmarks.snapshots.restart import StepEnd, download_model
from dev.access import REPOSITORY
from dev.overlays import ensure_overlay
from disttrain_contract.features import DISABLE_VARIABLE

Result = dict[str, Any]
FILE = RESULTS / "snapshot_pause.json"
BASELINE_COMMIT = "ea9eff8a"
BLOCKING_ENV = [{"name": DISABLE_VARIABLE, "value": "background-snapshots"}]
TARGET = "<= 0.1"
MEGABYTES = 1000
PACED = "paced"
OURS, BASELINE = "ours", "baseline"
_MAX_STEP_SECONDS = 20
_POLL_SECONDS = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A program, and the size of its measurement.

    Attributes:
        every_steps: The even number of steps between two snapshots.
        skipped: The first snapshots of each job, which allocate memory and are left out.
        snapshots: The timed snapshots of each job.
        order: The jobs.
    """

    label: str
    pass_seconds: float = 0.0
    every_steps: int = 6
    skipped: int = 2
    snapshots: int = 3
    order: tuple[str, ...] = (OURS, BASELINE)


WORKLOADS = {
    PACED: Workload(
        label="A DDP loop with sleeping passes", pass_seconds=jobs.PASS_SECONDS, skipped=3, snapshots=5,
        order=(OURS, BASELINE, BASELINE, OURS),
    ),
    "trainer": Workload(label="Trainer with distilgpt2 and DDP, real arithmetic", every_steps=4, snapshots=5),
    "fsdp": Workload(label="An FSDP2 loop, real arithmetic and a sleep in each pass", pass_seconds=jobs.PASS_SECONDS),
    "zero": Workload(label="Trainer with distilgpt2 and ZeRO-3, real arithmetic"),
}  # fmt: skip


def build_systems(name: str, workload: Workload, megabytes: int | None, directory: Path) -> dict[str, System]:
    """Return this commit and its baseline. Without `megabytes`, the Trainer has the pretrained model."""
    environment = SHARED_ENV | {"BENCH_PASS_SECONDS": str(workload.pass_seconds)}
    if name == PACED:
        program = [str(jobs.SCRIPT)]
    elif name == "fsdp":
        layers = math.ceil((megabytes or MEGABYTES) * 1e6 / large.LAYER_BYTES)
        program = [str(word) for word in (large.SCRIPT, layers, large.WIDTH, 10**6)]
    else:
        program = [str(TRAINER_SCRIPT)]
        environment |= {"BENCH_BATCH": "1"} | ({} if megabytes else {"BENCH_MODEL": download_model()})
    if name == "zero":
        environment |= {"BENCH_WRAPPER": "zero", "PYTHONPATH": f"{ensure_overlay('deepspeed')}:{source_path()}"}
    recovery = {"snapshotEverySteps": workload.every_steps, "resumeLoops": name in (PACED, "fsdp")}
    spec = {"checkpoint": {"volume": {"size": "10Gi"}, "everySteps": 10**6}}
    if name == PACED:
        old = export_commit(BASELINE_COMMIT, directory / BASELINE_COMMIT)
        path = f"{old / 'operator'}:{old / 'trainer_image'}:{REPOSITORY}"  # The script is that of this commit.
        baseline = LocalDisttrain(program, environment | {"PYTHONPATH": path}, recovery, spec)
    else:
        baseline = LocalDisttrain(program, environment, recovery, spec | {"env": BLOCKING_ENV})
    return {OURS: LocalDisttrain(program, environment, recovery, spec), BASELINE: baseline}


def read_step_ends(run: Run) -> list[StepEnd]:
    """Return the steps of all ranks, from the step log or, for the FSDP2 loop, from its output."""
    if run.step_log.exists():
        return [StepEnd(r.step, r.rank, r.pid, r.at / 1e9) for r in StepLog(run.step_log).refresh().records]
    lines = re.findall(r"step=(\d+) rank=(\d+) pid=(\d+) at=([\d.]+);", (run.folder / "disttrain.log").read_text())
    return [StepEnd(int(step), int(rank), int(pid), float(at)) for step, rank, pid, at in lines]


def measure(system: System, run: Run, workload: Workload) -> Result:
    """Run one job, and return the cost of each timed snapshot and the undisturbed step after it, in seconds."""
    run.folder.mkdir()
    last = (workload.skipped + workload.snapshots + 1) * workload.every_steps - 1
    with system.train(run) as job:
        timeout = START_SECONDS + last * _MAX_STEP_SECONDS
        wait_until(
            lambda: sum(end.step == last for end in read_step_ends(run)) >= RANKS, timeout, job, run, _POLL_SECONDS
        )
        snapshot, ends = job.last_recovery()["snapshot"], read_step_ends(run)
    if not snapshot or len({end.pid for end in ends}) != RANKS:
        raise SystemExit(f"The job has restarted or has taken no snapshot. Its logs are in {run.folder}.")
    shutil.rmtree(run.folder)
    times = {end.step: end.at for end in sorted(ends, key=lambda end: end.at) if end.step <= last}
    pauses, steps = zip(*list_pauses(times, workload.every_steps, workload.skipped), strict=True)
    return {"pauses": [round(s, 4) for s in pauses], "steps": [round(s, 4) for s in steps], "status": snapshot}


def _collect(result: Result, arm: str, key: str) -> list[float]:
    return [value for job in result[arm] for value in job[key]]


def format_pause(result: Result, arm: str) -> str:
    """Return the mean cost of a snapshot with its standard error. A median would hide a cost that only some have."""
    pauses = _collect(result, arm, "pauses")
    error = stdev(pauses) / math.sqrt(len(pauses)) if len(pauses) > 1 else math.nan
    return f"{1000 * mean(pauses):.0f} ± {1000 * error:.0f} ms"


def _format_steps(result: Result) -> str:
    return " and ".join(f"{1000 * median(_collect(result, arm, 'steps')):.0f} ms" for arm in (OURS, BASELINE))


def summarize(result: Result) -> TargetResult:
    """Compare the means of the paced loop. Noise can make ours negative, which counts as 0."""
    ours, baseline = (mean(_collect(result, arm, "pauses")) for arm in (OURS, BASELINE))
    ratio = max(0, ours) / baseline
    return TargetResult(
        value=ratio, target=TARGET, met=baseline > 0 and targets.is_met(ratio, TARGET),
        ours=format_pause(result, OURS), baseline=f"{format_pause(result, BASELINE)} ({BASELINE_COMMIT})",
        n=len(_collect(result, OURS, "pauses")), command="make bench NAME=snapshots OPTIONS=pause",
        note=f"Means with standard errors. The undisturbed steps took {_format_steps(result)}.",
    )  # fmt: skip


def format_block(results: Mapping[str, Result]) -> str:
    """Return the table of the workloads that have no target."""
    lines = ["| Program | Copy in the background | Blocking copy | Their undisturbed steps | Snapshots | Code |"]
    lines.append("|---" * 6 + "|")
    for name in (name for name in WORKLOADS if name != PACED):
        cells = ["Not measured yet", "", "", "", ""]
        if result := results.get(name):
            pauses = [format_pause(result, arm) for arm in (OURS, BASELINE)]
            cells = [*pauses, _format_steps(result), str(len(_collect(result, OURS, "pauses"))), result["commit"]]
        lines.append(f"| {WORKLOADS[name].label} | {' | '.join(cells)} |")
    return "\n" + "\n".join(lines) + "\n\n"


def read_recorded_results() -> dict[str, Result]:
    """Return the last full result of each workload."""
    return json.loads(FILE.read_text()) if FILE.exists() else {}


def compare_pauses(name: str, snapshots: int | None, megabytes: int | None, pass_seconds: float | None) -> None:
    """Measure and publish one workload. A run is recorded if it overrides none of the workload's sizes."""
    workload = WORKLOADS[name]
    workload = replace(
        workload,
        snapshots=snapshots or workload.snapshots,
        pass_seconds=workload.pass_seconds if pass_seconds is None else pass_seconds,
    )
    result: Result = {"commit": read_commit(), OURS: [], BASELINE: []}
    with create_work_directory() as directory:
        systems = build_systems(name, workload, megabytes, directory)
        for index, arm in enumerate(workload.order):
            folder = directory / f"{index}-{arm}"
            run = Run(folder=folder, megabytes=megabytes or MEGABYTES, every_steps=jobs.NEVER, ranks=RANKS)
            result[arm].append(measure(systems[arm], run, workload))
            print(f"{arm}: {result[arm][-1]}", flush=True)
    print(f"{name}: {format_pause(result, OURS)} against {format_pause(result, BASELINE)}")
    if name == PACED:
        print(f"snapshot_pause: {summarize(result).value:.3f} (target {TARGET})")
    if megabytes or workload != WORKLOADS[name]:
        print("This was not a full run, so nothing was recorded.")
        return
    results = read_recorded_results() | {name: result}
    FILE.write_text(json.dumps(results, indent=1) + "\n")
    targets.replace_block(targets.PAGE, "pauses", format_block(results))
    if name == PACED:
        record_result("snapshot_pause", summarize(result), result["commit"])
