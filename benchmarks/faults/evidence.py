"""`dead_node_vs_jobset`: the seconds that a loop loses with its only node, on disttrain and on JobSet."""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from statistics import median

from benchmarks.faults import injection, jobs
from benchmarks.faults.cases import Case
from benchmarks.faults.comparison import judge_outcome
from benchmarks.faults.outcomes import Outcome
from benchmarks.faults.rivals import SHORT_TOLERATION_SECONDS, JobSet, install_jobset
from benchmarks.faults.runner import NODES, OUTPUT, CaseRunner, run_controls
from benchmarks.report import RESULTS
from benchmarks.scripts.cluster import create_namespace
from benchmarks.scripts.results import read_commit
from benchmarks.targets import record_target

TRIALS = 3
SYSTEMS: dict[str, jobs.System] = {
    "disttrain": jobs.Disttrain(),
    "torchrun": JobSet(),
    "short-tolerations": JobSet(toleration_seconds=SHORT_TOLERATION_SECONDS),
}
Trials = Mapping[str, Sequence[Outcome]]
"""The outcomes by system."""


def run_dead_nodes(trials: int) -> Trials:
    """In each trial, start one job of each system on the same node, and then cut its power."""
    # Our snapshot dies with the only node, so the fault comes halfway between two checkpoints, as it does on average.
    case = Case(workers=1, steps=240, fault_step=180, is_node_faulty=True)
    controls = run_controls({name: (system, case) for name, system in SYSTEMS.items()})
    outcomes: dict[str, list[Outcome]] = {name: [] for name in SYSTEMS}
    for trial in range(trials):
        jobs.clear_node_records()
        with create_namespace("bench-nodes") as cluster, injection.PowerCut(cluster, len(SYSTEMS)) as power_cut:
            nodes = [power_cut.node, *(node for node in NODES if node != power_cut.node)]
            runner = CaseRunner({f"{name}/dead-node-{trial}": controls[name] for name in SYSTEMS}, stagger_seconds=0)
            runs = [(f"{name}/dead-node-{trial}", SYSTEMS[name]) for name in SYSTEMS]
            with ThreadPoolExecutor(len(runs)) as pool:
                futures = [pool.submit(runner.run, *run, replace(case, inject=power_cut.inject), nodes) for run in runs]
        for name, future in zip(SYSTEMS, futures, strict=True):
            outcomes[name].append(future.result())
    jobs.clear_node_records()
    return outcomes


def record_ratio(name: str, trials: Trials, commit: str, *, is_full_run: bool) -> None:
    """Print the lost seconds of each system, and record the ratio of the medians."""
    results = {system: list(map(judge_outcome, outcomes)) for system, outcomes in trials.items()}
    print(f"{name}: seconds lost: {results}")
    seconds = {system: [each for each in values if not isinstance(each, str)] for system, values in results.items()}
    if not is_full_run or seconds != results:
        print("Nothing was recorded, because this was not a full run or a job has not survived.")
        return
    texts = {system: f"{median(each):.0f} s ({min(each):.0f} to {max(each):.0f})" for system, each in seconds.items()}
    note = ""
    if short := texts.get("short-tolerations"):
        note = f"With tolerations of {SHORT_TOLERATION_SECONDS} s instead of Kubernetes' 300 s, JobSet loses {short}."
    (RESULTS / f"{name}.json").write_text(json.dumps(trials, default=asdict, indent=1) + "\n")
    record_target(
        name,
        median(seconds["disttrain"]) / median(seconds["torchrun"]),
        "<= 0.3",
        ours=texts["disttrain"],
        baseline=f"{texts['torchrun']}, JobSet with torchrun",
        note=note,
        n=TRIALS,
        commit=commit,
        command="make bench NAME=evidence",
    )


def main() -> None:
    """Measure the target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=TRIALS, help="only the default number is recorded")
    options = parser.parse_args()
    commit = read_commit()
    OUTPUT.mkdir(parents=True, exist_ok=True)
    with install_jobset(OUTPUT / "jobset.log"):
        trials = run_dead_nodes(options.trials)
    record_ratio("dead_node_vs_jobset", trials, commit, is_full_run=options.trials == TRIALS)


if __name__ == "__main__":
    main()
