"""`local_start`: the time from `disttrain run --local` to the first training step, relative to torchrun."""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import sys
import time
from collections.abc import Sequence

from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.scripts.systems import SHARED_ENV, estimate_ratio
from benchmarks.startup.samples import (
    DISTTRAIN,
    OURS,
    SCRIPT,
    Sample,
    build_report,
    list_seconds,
    read_first_step,
    run_command,
)

BASELINE = "torchrun"
PAIRS = 10
RANKS = 2
LIMIT = 1.1


def measure(pairs: int, ranks: int) -> list[Sample]:
    """Return one sample per pair and system, after one pair that fills the page cache."""
    commands = {
        OURS: [*DISTTRAIN, "run", "--local", f"--workers={ranks}", "--", "python", "train.py"],
        BASELINE: [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}", "train.py"],
    }
    environment = {**os.environ, **SHARED_ENV, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    samples = []
    with create_work_directory() as directory:
        shutil.copy(SCRIPT, directory)
        for pair in range(-1, pairs):
            for arm in (OURS, BASELINE) if pair % 2 == 0 else (BASELINE, OURS):
                began = time.time()
                seconds = read_first_step(run_command(commands[arm], directory, environment), ranks) - began
                samples.append({"arm": arm, "round": pair, "seconds": seconds})
                print(f"{'warm-up' if pair < 0 else f'pair {pair}'}, {arm}: {seconds:.2f} s", flush=True)
    return [sample for sample in samples if sample["round"] >= 0]


def summarize(samples: Sequence[Sample], ranks: int) -> TargetResult:
    """Compare the pairs."""
    ours = list_seconds(samples, OURS)
    baseline = list_seconds(samples, BASELINE)
    ratio, low, high = estimate_ratio(ours, baseline)
    return TargetResult(
        value=ratio,
        target=f"<= {LIMIT}",
        met=ratio <= LIMIT,
        ours=f"{statistics.median(ours):.2f} s",
        baseline=f"{statistics.median(baseline):.2f} s (torchrun)",
        n=len(ours),
        note=f"95 % interval {low:.3f} to {high:.3f}. {ranks} ranks on {os.cpu_count()} cores.",
        command="make bench NAME=local-start",
    )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=PAIRS, help=f"only {PAIRS} is recorded")
    parser.add_argument("--ranks", type=int, default=RANKS, help=f"only {RANKS} is recorded")
    options = parser.parse_args()
    samples = measure(options.pairs, options.ranks)
    is_full_run = (options.pairs, options.ranks) == (PAIRS, RANKS)
    publish("local_start", samples, build_report(samples), summarize(samples, options.ranks), is_full_run=is_full_run)


if __name__ == "__main__":
    main()
