"""Runs many jobs on the local cluster, each in a namespace of its own."""

from __future__ import annotations

import json
import shutil
import signal
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

import psutil

from benchmarks.faults import jobs
from benchmarks.faults.cases import Case
from benchmarks.faults.outcomes import Outcome, format_cells
from benchmarks.scripts.cluster import create_namespace
from dev.access import REPOSITORY

OUTPUT = REPOSITORY / "build" / "faults"
NODES = ("node-1", "node-2", "node-3")
IDLE_PERCENT = 45
MAX_START_DELAY = 90.0
"""For how many seconds a job waits until the use of the CPUs is below `IDLE_PERCENT`, so that it slows no recovery."""
Runs = Mapping[str, tuple[jobs.System, Case]]


class OutcomeStore:
    """Writes each job's outcome to a file as soon as it is known, so that a run of hours can be resumed.

    Args:
        path: The JSON file.
        resume: Whether to keep the outcomes that are in the file.
    """

    def __init__(self, path: Path, *, resume: bool) -> None:
        if resume and not path.exists():
            raise SystemExit(f"There is no run to resume, because {path} does not exist. Omit --resume.")
        stored = json.loads(path.read_text()) if resume else {}
        self.outcomes = {name: Outcome(**fields) for name, fields in stored.items()}
        self._path = path
        self._lock = threading.Lock()

    def add(self, name: str, outcome: Outcome) -> None:
        """Store an outcome, in place of an earlier one with the same name."""
        with self._lock:
            self.outcomes[name] = outcome
            temporary = self._path.with_suffix(".tmp")
            temporary.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_text(json.dumps(self.outcomes, default=asdict, indent=1) + "\n")
            temporary.replace(self._path)

    def select_missing(self, runs: Runs) -> Runs:
        """Return the runs that have no outcome yet."""
        return {name: run for name, run in runs.items() if name not in self.outcomes}


def run_controls(runs: Runs) -> dict[str, str]:
    """Return the digest that each job must end with. Jobs with the same program share a control run."""
    keys = {name: (case.workers, *system.build_arguments(case)) for name, (system, case) in runs.items()}
    digests = {}
    with create_namespace("faults-controls") as cluster:
        jobs.upload_scripts(cluster)
        for name, key in keys.items():
            if key not in digests:
                digests[key] = jobs.run_control(cluster, *runs[name])
                cluster.kubectl("delete", "pods", "--all")
    return {name: digests[key] for name, key in keys.items()}


class CaseRunner:
    """Runs cases from several threads. With a stagger, they start one at a time, because imports need the CPU."""

    def __init__(self, controls: Mapping[str, str], stagger_seconds: float, store: OutcomeStore | None = None) -> None:
        self.cancelled = threading.Event()
        self._store = store
        self._controls = controls
        self._stagger_seconds = stagger_seconds
        self._start_lock = threading.Lock()

    def run(self, name: str, system: jobs.System, case: Case, nodes: Sequence[str] = ()) -> Outcome:
        """Run one case and print its row. An error of the benchmark counts against this case only."""
        try:
            outcome = self._run_in_namespace(name, system, case, nodes)
        except (Exception, SystemExit) as error:
            traceback.print_exc()
            outcome = Outcome(state=f"{type(error).__name__} in the benchmark")
        if self._store and not self.cancelled.is_set():
            self._store.add(name, outcome)
        cells = format_cells(name, outcome).items()
        print("; ".join(f"{column}: {cell}" for column, cell in cells if cell != ""), flush=True)
        return outcome

    def _run_in_namespace(self, name: str, system: jobs.System, case: Case, nodes: Sequence[str]) -> Outcome:
        output = OUTPUT / name
        shutil.rmtree(output, ignore_errors=True)
        output.mkdir(parents=True)
        with self._start_lock:
            if self.cancelled.wait(self._stagger_seconds):
                return Outcome(state="Cancelled")
            deadline = time.monotonic() + (MAX_START_DELAY if self._stagger_seconds else 0)
            while time.monotonic() < deadline and psutil.cpu_percent(4) > IDLE_PERCENT and not self.cancelled.is_set():
                pass
        with create_namespace(f"faults-{name.replace('/', '-')}") as cluster:
            jobs.upload_scripts(cluster)
            return jobs.run_case(cluster, system, case, self._controls[name], output, nodes, self.cancelled)


def run_cases(
    runs: Runs, concurrency: int, stagger_seconds: float, store: OutcomeStore | None = None
) -> dict[str, Outcome]:
    """Run the controls, the jobs that share the machine, and the others in turn. The logs are kept below `OUTPUT`."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # A frozen volume must be thawed.
    jobs.clear_node_records()
    controls = run_controls(runs)
    runner, pool = CaseRunner(controls, stagger_seconds, store), ThreadPoolExecutor(concurrency)
    try:
        futures = {name: pool.submit(runner.run, name, *run) for name, run in runs.items() if not run[1].runs_alone}
        outcomes = {name: future.result() for name, future in futures.items()}
    finally:
        runner.cancelled.set()
        pool.shutdown(cancel_futures=True)
    runner = CaseRunner(controls, stagger_seconds=0, store=store)
    for name, (system, case) in runs.items():
        if case.runs_alone:
            jobs.clear_node_records()  # No job profits from what an earlier one has learned about a node.
            outcomes[name] = runner.run(name, system, case)
    jobs.clear_node_records()
    return outcomes
