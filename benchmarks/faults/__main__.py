"""`healed_share`, `hang_recovery` and `false_actions`: faults and healthy programs with default settings."""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import threading
import traceback
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import asdict
from fnmatch import fnmatch
from queue import SimpleQueue

from benchmarks.faults import jobs
from benchmarks.faults.cases import CASES
from benchmarks.faults.outcomes import Outcome, compute_targets, format_cells, format_page
from benchmarks.report import RESULTS
from benchmarks.scripts.cluster import create_namespace
from benchmarks.scripts.results import record_result
from dev.access import REPOSITORY

OUTPUT = REPOSITORY / "build" / "faults"
NODES = ("node-1", "node-2", "node-3")


def parse_options() -> argparse.Namespace:
    """Parse the command line, and expand the patterns of `cases`."""
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"The cases are {', '.join(CASES)}.")
    parser.add_argument("cases", nargs="*", default=["*"], help="names or patterns, such as 'loop/*'")
    parser.add_argument("--jobs", type=int, default=8, help="how many jobs run at the same time")
    parser.add_argument("--stagger", type=float, default=15, help="the least number of seconds between two starts")
    options = parser.parse_args()
    for pattern in options.cases:
        if not any(fnmatch(name, pattern) for name in CASES):
            parser.error(f"No case matches {pattern!r}. --help lists the cases.")
    options.cases = [name for name in CASES if any(fnmatch(name, pattern) for pattern in options.cases)]
    return options


class CaseRunner:
    """Runs cases from several threads. They start one at a time, because most of their CPU time is imports."""

    def __init__(self, stagger_seconds: float) -> None:
        self.cancelled = threading.Event()
        self._stagger_seconds = stagger_seconds
        self._start_lock = threading.Lock()
        self._controls: dict[tuple[object, ...], str] = {}
        self._control_locks: dict[tuple[object, ...], threading.Lock] = {}
        self._free_nodes: SimpleQueue[str] = SimpleQueue()
        for node in NODES:
            self._free_nodes.put(node)

    def run(self, name: str) -> Outcome:
        """Run one case and print its row. An error of the benchmark counts against this case only."""
        try:
            with self._reserve_faulty_node() if CASES[name].is_node_faulty else nullcontext(()) as nodes:
                outcome = self._run_in_namespace(name, nodes)
        except (Exception, SystemExit) as error:
            traceback.print_exc()
            outcome = Outcome(state=f"{type(error).__name__} in the benchmark")
        cells = format_cells(name, outcome).items()
        print("; ".join(f"{column}: {cell}" for column, cell in cells if cell != ""), flush=True)
        return outcome

    @contextmanager
    def _reserve_faulty_node(self) -> Iterator[tuple[str, str]]:
        """Yield a node for a fault and a healthy one. If two jobs blamed the same node, all jobs would avoid it."""
        node = self._free_nodes.get()
        try:
            yield node, NODES[NODES.index(node) - 1]
            jobs.clear_node_records(node)
        finally:
            self._free_nodes.put(node)

    def _run_in_namespace(self, name: str, nodes: Sequence[str]) -> Outcome:
        case, output = CASES[name], OUTPUT / name
        key = (case.workers, *jobs.build_arguments(case))
        shutil.rmtree(output, ignore_errors=True)
        output.mkdir(parents=True)
        with self._start_lock:
            if self.cancelled.wait(self._stagger_seconds):
                return Outcome(state="Cancelled")
        with create_namespace(f"faults-{name.replace('/', '-')}") as cluster:
            jobs.upload_scripts(cluster)
            with self._control_locks.setdefault(key, threading.Lock()):
                if key not in self._controls:
                    self._controls[key] = jobs.run_control(cluster, case)
            return jobs.run_case(cluster, case, self._controls[key], output, nodes, self.cancelled)


def main() -> None:
    """Run the jobs, and record the targets after a full run."""
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # A frozen volume must be thawed.
    jobs.clear_node_records()
    runner, pool = CaseRunner(options.stagger), ThreadPoolExecutor(options.jobs)
    try:
        order = sorted(options.cases, key=lambda name: -CASES[name].minutes)
        futures = {name: pool.submit(runner.run, name) for name in order}
        outcomes = {name: futures[name].result() for name in options.cases}
    finally:
        runner.cancelled.set()
        pool.shutdown(cancel_futures=True)
    targets = compute_targets(outcomes)
    for name, result in targets.items():
        print(f"{name}: {result.value:.3g} (target {result.target}), {result.ours}. {result.note}")
    print(f"The status, the events and the logs of each job are in {OUTPUT}.")
    if outcomes.keys() != CASES.keys():
        print("This was not a full run, so nothing was recorded.")
        return
    (RESULTS / "faults.json").write_text(json.dumps(outcomes, default=asdict, indent=1) + "\n")
    (RESULTS / "faults.md").write_text(format_page(outcomes))
    for name, result in targets.items():
        record_result(name, result)


if __name__ == "__main__":
    main()
