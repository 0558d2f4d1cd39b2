"""`wrong_blames` and `unhealed_histories`: simulated jobs with a hidden cause, on this code and on 0.5."""

from __future__ import annotations

import argparse
import json
import os
import secrets
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.checkout import export_commit
from benchmarks.diagnosis.causes import Scenario, draw_scenario
from benchmarks.diagnosis.cluster import History, Outcome
from benchmarks.diagnosis.scores import could_be_named, is_unhealed, is_wrong_blame
from benchmarks.scripts.results import create_work_directory, read_commit
from benchmarks.targets import record_target
from dev.access import REPOSITORY

HISTORIES = 2000
BASELINE = "baa05df8"
Results = Sequence[tuple[Scenario, Outcome]]


def run_histories(checkout: Path, seeds: range) -> Results:
    """Run the histories in a process that imports disttrain from a checkout."""
    path = os.pathsep.join(str(checkout / root) for root in ("operator", "trainer_image"))
    command = [sys.executable, "-m", "benchmarks.diagnosis.histories", str(seeds.start), str(seeds.stop)]
    output = subprocess.check_output(command, cwd=REPOSITORY, env={**os.environ, "PYTHONPATH": path})
    return [(draw_scenario(seed), Outcome(**each)) for seed, each in zip(seeds, json.loads(output), strict=True)]


def summarize(results: Results) -> dict[str, list[Scenario]]:
    """Return the scenarios that fall under each heading."""
    return {
        "wrong blames": [s for s, o in results if is_wrong_blame(o)],
        "wrong blames that stay": [s for s, o in results if set(o.still_avoided) - {o.faulty_node}],
        "healable": [s for s, _ in results if s.has_healthy_placement],
        "unhealed": [s for s, o in results if is_unhealed(s, o)],
        "faulty nodes": [s for s, o in results if could_be_named(s, o)],
        "named nodes": [s for s, o in results if could_be_named(s, o) and o.faulty_node in o.avoided],
    }


def count_causes(scenarios: Iterable[Scenario]) -> str:
    """Return how often each cause occurs, for a note."""
    counts = Counter(f"{each.place}/{each.effect}" for each in scenarios)
    return ", ".join(f"{cause} {count}" for cause, count in counts.most_common()) or "none"


def record_results(ours: dict[str, list[Scenario]], old: dict[str, list[Scenario]], first_seed: int) -> None:
    """Write both rows of the table of targets."""
    common = {
        "n": HISTORIES,
        "commit": read_commit(),
        "command": f"make bench NAME=diagnosis OPTIONS='--first-seed {first_seed}'",
    }
    named = [f"{len(each['named nodes'])} of {len(each['faulty nodes'])}" for each in (ours, old)]
    wrong, unhealed = ours["wrong blames"], ours["unhealed"]
    record_target(
        "wrong_blames",
        len(wrong),
        "<= 10",
        ours=f"{len(wrong)} histories",
        baseline=f"{len(old['wrong blames'])} ({BASELINE})",
        note=f"Causes: {count_causes(wrong)}. Of the nodes that stayed faulty, {named[0]} were named, and {named[1]} "
        f"by {BASELINE}.",
        **common,
    )
    record_target(
        "unhealed_histories",
        len(unhealed),
        "<= 0",
        ours=f"{len(unhealed)} of {len(ours['healable'])}",
        baseline=f"{len(old['unhealed'])} ({BASELINE})",
        note=f"Causes: {count_causes(unhealed)}.",
        **common,
    )


def main() -> None:
    """Run both versions on the same seeds, or show one history."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--histories", type=int, default=HISTORIES, help="only the default number is recorded")
    parser.add_argument("--first-seed", type=int, default=secrets.randbelow(10**9), help="by default a fresh one")
    parser.add_argument("--show", type=int, metavar="SEED", help="print the scenario and the events of one history")
    options = parser.parse_args()
    if options.show is not None:
        history = History(scenario := draw_scenario(options.show))
        outcome = history.run()
        print(scenario, *history.log, outcome, sep="\n")
        return
    seeds = range(options.first_seed, options.first_seed + options.histories)
    with create_work_directory() as work, ThreadPoolExecutor() as pool:
        checkouts = REPOSITORY, export_commit(BASELINE, work / BASELINE)
        ours, old = map(summarize, pool.map(lambda checkout: run_histories(checkout, seeds), checkouts))
    for heading, scenarios in ours.items():
        print(f"{heading}: {len(scenarios)} ({BASELINE}: {len(old[heading])}). {count_causes(scenarios)}")
    print("Seeds for --show:", *(each.seed for each in (*ours["wrong blames"], *ours["unhealed"])))
    if options.histories == HISTORIES:
        record_results(ours, old, seeds.start)


if __name__ == "__main__":
    main()
