"""`verify_time`: the duration of `disttrain verify --local` on the Trainer example, relative to version 0.3.0."""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.checkout import build_environment, check_out
from benchmarks.scripts.results import TargetResult, create_work_directory, record_result
from dev.access import REPOSITORY

BASELINE = "123cfcef"
PAIRS = 2
LIMIT = 0.4


def measure(checkout: Path) -> float:
    """Return the seconds that a checkout takes to verify the current example with its defaults. It must pass."""
    subprocess.run([sys.executable, "-m", "compileall", "-q", "operator", "trainer_image"], cwd=checkout, check=True)
    command = [
        sys.executable,
        "-m",
        "disttrain.cli.main",
        "verify",
        "--local",
        "--",
        sys.executable,
        "trainer/train.py",
    ]
    with create_work_directory() as directory:
        for name in ("trainer", "text"):
            shutil.copytree(REPOSITORY / "examples" / name, directory / name)
        began = time.monotonic()
        subprocess.run(command, cwd=directory, env=build_environment(checkout) | {"HF_HUB_OFFLINE": "1"}, check=True)
        return time.monotonic() - began


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=PAIRS, help=f"only {PAIRS} is recorded")
    pairs = parser.parse_args().pairs
    download = "import transformers; transformers.pipeline('text-generation', 'distilbert/distilgpt2')"
    subprocess.run([sys.executable, "-c", download], check=True)  # It also fills the page cache.
    ours: list[float] = []
    baseline: list[float] = []
    with check_out(BASELINE) as old:
        for pair in range(pairs):
            for checkout, samples in [(REPOSITORY, ours), (old, baseline)][:: -1 if pair % 2 else 1]:
                samples.append(measure(checkout))
                print(f"pair {pair}, {BASELINE if checkout == old else 'ours'}: {samples[-1]:.0f} s", flush=True)
    ratios = [a / b for a, b in zip(ours, baseline, strict=True)]
    ratio = statistics.median(ratios)
    result = TargetResult(
        value=ratio,
        target=f"<= {LIMIT}",
        met=ratio <= LIMIT,
        ours=f"{statistics.median(ours):.0f} s",
        baseline=f"{statistics.median(baseline):.0f} s ({BASELINE})",
        n=pairs,
        note=f"From {min(ratios):.2f} to {max(ratios):.2f}. Three faults against four, on {os.cpu_count()} cores.",
        command="make bench NAME=verify-time",
    )
    print(result)
    if pairs == PAIRS:
        record_result("verify_time", result)


if __name__ == "__main__":
    main()
