"""Compares jobs with torchrun: fixed scripts without faults, generated scripts, and the compatibility recipes."""

from __future__ import annotations

import argparse
import itertools

from benchmarks.no_harm.compare import list_findings
from benchmarks.no_harm.generated.measure import PARTS, add_options, measure
from benchmarks.no_harm.jobs import PROGRAMS, run_pair
from benchmarks.no_harm.shapes import SHAPES
from benchmarks.scripts.results import create_work_directory


def main() -> None:
    """Run the benchmark, and exit with an error if it has findings."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--only", nargs="+", choices=("fixed", *PARTS), default=("fixed", *PARTS), help="the parts to run"
    )
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=PROGRAMS)
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=SHAPES)
    add_options(parser)
    options = parser.parse_args()
    parts = [part for part in options.only if part != "fixed"]
    worse = measure(options, parts) if parts else 0
    if "fixed" in options.only:
        _measure_fixed_scripts(options)
    if worse:
        raise SystemExit(f"disttrain was worse than torchrun, or stopped needlessly, on {worse} of the scripts.")


def _measure_fixed_scripts(options: argparse.Namespace) -> None:
    count = 0
    with create_work_directory() as folder:
        for program, shape in itertools.product(options.programs, options.shapes):
            name = f"{program}-{shape}"
            findings = list_findings(*run_pair(folder / name, program, SHAPES[shape]))
            print(f"{name}: {len(findings)} findings", *findings, sep="\n  ", flush=True)
            count += len(findings)
        if count:
            raise SystemExit(f"The logs, samples and files of the runs are in {folder}.")


if __name__ == "__main__":
    main()
