"""`task_throughput`: the steps per second of a `Task` without faults, relative to a DDP script under torchrun.

README.md describes the workload, which has 40 MB of state, and the systems. Both save after the same number of
steps, and the torchrun script calls fsync too. disttrain shares the cores with its operator, the API server and etcd.
"""

from __future__ import annotations

import argparse
from dataclasses import replace

from benchmarks.recovery.session import EVERY_STEPS
from benchmarks.recovery.systems.base import Run, System
from benchmarks.recovery.systems.disttrain import Disttrain
from benchmarks.recovery.systems.torchrun import Torchrun
from benchmarks.scripts.results import MEGABYTES, create_work_directory, publish
from benchmarks.scripts.systems import BASELINE, OURS, SHARED_ENV, order_pair
from benchmarks.scripts.throughput import PAIRS, WARM_UP_STEPS, build_report, summarize, time_steps
from disttrain_contract.history import RecordKind, decode_records

TIMED_STEPS = 80


def check_cadence(run: Run, steps: int) -> None:
    """Exit unless disttrain has committed a checkpoint for each interval of the timed steps, as the script does."""
    (history,) = run.folder.rglob("history.jsonl")
    records = decode_records(history.read_bytes())
    saved = {record.step // run.every_steps for record in records if record.kind == RecordKind.CHECKPOINT}
    if not saved >= set(range(1, (WARM_UP_STEPS + steps) // run.every_steps)):
        raise SystemExit(f"disttrain has skipped a checkpoint, so the disk is too busy; the logs are in {run.folder}")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=PAIRS, help=f"only {PAIRS} is recorded")
    parser.add_argument("--steps", type=int, default=TIMED_STEPS, help=f"timed steps; only {TIMED_STEPS} is recorded")
    options = parser.parse_args()
    systems: dict[str, System] = {OURS: Disttrain(), BASELINE: Torchrun(environment=SHARED_ENV | {"BENCH_FSYNC": "1"})}
    if reason := systems[OURS].find_missing_requirement():
        raise SystemExit(reason)
    samples = []
    with create_work_directory() as directory:
        for pair in range(options.pairs):
            for name in order_pair(pair):
                run = Run(folder=directory / f"{name}-{pair}", megabytes=MEGABYTES, every_steps=EVERY_STEPS[MEGABYTES])
                seconds = time_steps(systems[name], run, options.steps)
                if name == OURS:
                    check_cadence(run, options.steps)
                samples.append({"arm": name, "pair": pair, "steps": options.steps, "seconds": seconds})
                print(f"pair {pair}, {name}: {options.steps / seconds:.3f} steps/s", flush=True)
    result = replace(summarize(samples, min_step_seconds=0), command="make bench NAME=task-throughput")
    is_full_run = (options.pairs, options.steps) == (PAIRS, TIMED_STEPS)
    publish("task_throughput", samples, build_report(samples), result, is_full_run=is_full_run)


if __name__ == "__main__":
    main()
