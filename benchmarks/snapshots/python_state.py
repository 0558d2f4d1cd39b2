"""`python_state_cost`: the CPU time of a snapshot of a million small dicts, against `pickle.dumps` of them."""

from __future__ import annotations

import argparse
import pickle
import random
import time
from collections.abc import Callable
from statistics import median

from benchmarks.scripts.results import TargetResult, announce_result
from benchmarks.targets import is_met
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.serialization.packed import PackedState
from support.harness.tracked_state import Process

RECORDS = 1_000_000
TRIALS = 5
TARGET = "<= 5"


def measure_seconds(action: Callable[[], object]) -> float:
    """Return the CPU time of an action."""
    began = time.process_time()
    action()
    return time.process_time() - began


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=RECORDS)
    size = parser.parse_args().records
    process, file = Process(list), StateFile()
    records = process.owner.value
    records += ({"step": row // 10_000, "row": row % 10_000, "error": random.random()} for row in range(size))

    def take_snapshot() -> None:
        process.state.find_problems(1)
        file.write(PackedState({"record": process.state.export().state_dict()}))

    pairs = [(measure_seconds(take_snapshot), measure_seconds(lambda: pickle.dumps(records))) for _ in range(TRIALS)]
    ours, plain = map(median, zip(*pairs, strict=True))
    result = TargetResult(
        value=ours / plain,
        target=TARGET,
        met=is_met(ours / plain, TARGET),
        ours=f"{ours:.1f} s",
        baseline=f"{plain:.2f} s (pickle.dumps)",
        n=TRIALS,
        note="The CPU time to review, encode and write dicts of two integers and a float, in one process.",
        command="make bench NAME=python-state",
    )
    announce_result("python_state_cost", result, is_full_run=size == RECORDS)


if __name__ == "__main__":
    main()
