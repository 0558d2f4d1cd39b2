"""Copy each optimizer in the middle of a run, and count those whose result differs without a report."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import warnings
from collections import Counter
from dataclasses import asdict
from pathlib import Path

from benchmarks.checkout import build_environment
from benchmarks.targets import TARGETS
from dev.access import REPOSITORY
from dev.overlays import ensure_overlay
from support.optimizers.catalog import LIBRARIES
from support.optimizers.trial import DTYPES, EXACT, Outcome, run_trial

RESULTS = TARGETS.with_name("optimizers.json")


def measure_library(library: str) -> dict[str, Outcome]:
    """Return the outcome for each optimizer of a library and each dtype, from a process that has the overlay."""
    env = build_environment(REPOSITORY) | {"TORCHDYNAMO_DISABLE": "1"}
    env["PYTHONPATH"] = f"{ensure_overlay('optimizers')}{os.pathsep}{env['PYTHONPATH']}"
    with tempfile.NamedTemporaryFile() as file:
        command = [sys.executable, "-m", "benchmarks.optimizers", library, "--output", file.name]
        subprocess.run(command, env=env, check=True, stdout=subprocess.DEVNULL)
        return {name: Outcome(**fields) for name, fields in json.load(file).items()}


def _write_trials(library: str, output: Path) -> None:
    warnings.simplefilter("ignore")
    cases = [(name, factory, dtype) for name, factory in LIBRARIES[library]().items() for dtype in DTYPES]
    outcomes = {f"{name} in {dtype}": asdict(run_trial(factory, DTYPES[dtype])) for name, factory, dtype in cases}
    output.write_text(json.dumps(outcomes))


def main() -> None:
    """Print what is not exact, and store that list for the release test if all libraries have run."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.optimizers", description=__doc__)
    parser.add_argument("libraries", nargs="*", metavar="LIBRARY", help=f"some of {', '.join(LIBRARIES)}")
    parser.add_argument("--output", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.output:
        _write_trials(options.libraries[0], options.output)
        return
    outcomes = {name: o for library in options.libraries or LIBRARIES for name, o in measure_library(library).items()}
    others = {name: f"{o.verdict}: {o.detail}" for name, o in outcomes.items() if o.verdict != EXACT}
    counts = Counter(outcome.verdict for outcome in outcomes.values())
    print(json.dumps({"not exact": others, "counts": counts}, indent=1))
    if options.libraries:
        return
    RESULTS.write_text(json.dumps({"counts": counts, "not exact": others}, indent=1) + "\n")


if __name__ == "__main__":
    main()
