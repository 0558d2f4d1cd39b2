"""`wrong_blames` and `unhealed_histories`: simulated jobs with a hidden cause."""

from __future__ import annotations

import argparse
import secrets
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor

from benchmarks.diagnosis.causes import Scenario, draw_scenario
from benchmarks.diagnosis.cluster import History, Outcome
from benchmarks.diagnosis.scores import could_be_named, is_unhealed, is_wrong_blame
from benchmarks.scripts.results import read_commit
from benchmarks.targets import record_target

HISTORIES = 2000
Results = Sequence[tuple[Scenario, Outcome]]


def run_history(seed: int) -> tuple[Scenario, Outcome]:
    """Return the scenario of a seed, and how its job has ended."""
    scenario = draw_scenario(seed)
    return scenario, History(scenario).run()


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


def record_results(ours: dict[str, list[Scenario]], first_seed: int) -> None:
    """Write both rows of the table of targets."""
    common = {
        "baseline": "none",
        "n": HISTORIES,
        "commit": read_commit(),
        "command": f"make bench NAME=diagnosis OPTIONS='--first-seed {first_seed}'",
    }
    named = f"{len(ours['named nodes'])} of {len(ours['faulty nodes'])}"
    wrong, unhealed = ours["wrong blames"], ours["unhealed"]
    record_target(
        "wrong_blames",
        len(wrong),
        "<= 10",
        ours=f"{len(wrong)} histories",
        note=f"Causes: {count_causes(wrong)}. Of the nodes that stayed faulty, {named} were named.",
        **common,
    )
    record_target(
        "unhealed_histories",
        len(unhealed),
        "<= 0",
        ours=f"{len(unhealed)} of {len(ours['healable'])}",
        note=f"Causes: {count_causes(unhealed)}.",
        **common,
    )


def main() -> None:
    """Run the histories, or show one of them."""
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
    with ProcessPoolExecutor() as pool:
        ours = summarize(list(pool.map(run_history, seeds, chunksize=20)))
    for heading, scenarios in ours.items():
        print(f"{heading}: {len(scenarios)}. {count_causes(scenarios)}")
    print("Seeds for --show:", *(each.seed for each in (*ours["wrong blames"], *ours["unhealed"])))
    if options.histories == HISTORIES:
        record_results(ours, seeds.start)


if __name__ == "__main__":
    main()
