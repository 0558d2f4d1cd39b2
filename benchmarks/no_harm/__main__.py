"""Compares jobs with torchrun: fixed scripts without faults, generated scripts, and the compatibility recipes."""

from __future__ import annotations

import argparse
import itertools
import json
from dataclasses import asdict

from benchmarks.no_harm.compare import list_findings
from benchmarks.no_harm.generated.measure import PARTS, add_options, measure
from benchmarks.no_harm.jobs import PROGRAMS, run_pair
from benchmarks.no_harm.shapes import SHAPES
from benchmarks.report import RESULTS
from benchmarks.scripts.results import TargetResult, create_work_directory, record_result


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
    runs = {}
    with create_work_directory() as folder:
        for program, shape in itertools.product(options.programs, options.shapes):
            name = f"{program}-{shape}"
            ours, baseline = run_pair(folder / name, program, SHAPES[shape])
            findings = list_findings(ours, baseline)
            print(f"{name}: {len(findings)} findings", *findings, sep="\n  ", flush=True)
            runs[name] = {"findings": findings, "ours": asdict(ours), "bare": asdict(baseline)}
        count = sum(len(run["findings"]) for run in runs.values())
        print(f"harm_findings: {count} (target <= 0)")
        if len(runs) == len(PROGRAMS) * len(SHAPES):
            (RESULTS / "no_harm.json").write_text(json.dumps(runs) + "\n")
            result = TargetResult(
                value=count,
                target="<= 0",
                met=not count,
                ours=f"{count} in {len(runs)} runs",
                baseline="the same scripts under torchrun",
                n=1,
                note="Costs that do not grow, such as that of a step, are not counted.",
                command="make bench NAME=no-harm",
            )
            record_result("harm_findings", result)
        else:
            print("This was not a full run, so nothing was recorded.")
        if count:
            raise SystemExit(f"The logs, samples and files of the runs are in {folder}.")


if __name__ == "__main__":
    main()
