"""Measures what snapshots cost in time and memory."""

from __future__ import annotations

import argparse

from benchmarks.snapshots import restart, step_time


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=("lora", "loop"), help="by default, all")
    parser.add_argument("--pairs", type=int, default=step_time.PAIRS, help="pairs of runs")
    parser.add_argument("--steps", type=int, default=step_time.STEPS, help="steps of the loop")
    parser.epilog = "Only a run with the default sizes is recorded."
    options = parser.parse_args()
    if options.part in (None, "lora"):
        restart.measure_lora()
    if options.part in (None, "loop"):
        step_time.compare_steps(options.pairs, options.steps)


if __name__ == "__main__":
    main()
