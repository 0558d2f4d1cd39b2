"""Times each operation through each interface, on a small input and on one of ten times the usual size."""

from __future__ import annotations

import argparse
import shutil
import time
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import asdict
from statistics import median
from typing import Any

from benchmarks import report
from benchmarks.checkout import compile_sources
from benchmarks.operations.inputs import Inputs, Size, prepare_inputs
from benchmarks.operations.table import BASELINE, CLI, INTERFACES, KUBECTL, OPERATIONS, Call, Operation
from benchmarks.scripts.parts import Results, StoredParts, add_part_options
from benchmarks.scripts.results import create_work_directory
from benchmarks.targets import record_target
from dev.access import REPOSITORY
from support.harness.apiserver import find_missing_binaries, run_server

SIZES = {
    "small": Size(jobs=3, pods=2, files=10, lines=1000, megabytes=1),
    "large": Size(jobs=1000, pods=320, files=5000, lines=500_000, megabytes=1000),
}
TRIALS = 3


def _perform(call: Call, inputs: Inputs) -> object:
    if isinstance(call, str):
        return inputs.run(call)
    return call(inputs)


def time_call(call: Call, inputs: Inputs, expected: str) -> float:
    """Return the seconds of one call, which starts with an empty scratch directory."""
    (inputs.folder / "scratch").mkdir()
    began = time.monotonic()
    result = _perform(call, inputs)
    seconds = time.monotonic() - began
    if expected not in str(result):
        raise SystemExit(f"The result of {call} in {inputs.folder} lacks {expected!r}: {str(result)[-1000:]}")
    shutil.rmtree(inputs.folder / "scratch")
    return seconds


def time_operation(operation: Operation, inputs: Inputs, trials: int) -> dict[str, list[float]]:
    """Return the seconds of each interface. They take turns, so that a drift of the machine affects all alike."""
    seconds = defaultdict(list)
    for _ in range(trials):
        for interface, call in operation.calls.items():
            seconds[interface].append(round(time_call(call, inputs, operation.expected), 4))
    return seconds


def format_table(results: Results) -> str:
    """Return the median seconds as Markdown, with the operations that lose the most time to the other tool first."""
    rows = []
    for size, part in results.items():
        for name, samples in part["seconds"].items():
            medians = {interface: median(seconds) for interface, seconds in samples.items()}
            cells = {interface: f"{seconds:.3f}" for interface, seconds in medians.items()}
            cells[BASELINE] += f" ({OPERATIONS[name].other_tool})"
            gap = max(medians.values()) - medians[BASELINE]
            rows.append((gap, [name, size, *(cells.get(interface, "") for interface in INTERFACES)]))
    columns = ("Seconds to", "Input", *INTERFACES)
    ordered = [cells for _, cells in sorted(rows, reverse=True)]
    return report.table(report.Report(columns=columns, rows=ordered, groups={}, label="")) + "\n"


def record_cli_time(part: Mapping[str, Any]) -> None:
    """Record the worse of `list` and `get` against kubectl. `logs` imports as much, but needs a running pod."""
    pairs = [[median(part["seconds"][name][tool]) for tool in (CLI, KUBECTL)] for name in ("list", "get")]
    ours, kubectl = max(pairs, key=lambda pair: pair[0] / pair[1])
    record_target(
        "cli_time", ours / kubectl, "<= 2", ours=f"{ours:.2f} s", baseline=f"{kubectl:.2f} s (kubectl)", n=TRIALS,
        commit=part["commit"], command="make bench NAME=operations",
        note="Importing typer and the pydantic that it needs takes twice as long as all of kubectl.",
    )  # fmt: skip


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=TRIALS, help="only the default number is recorded")
    add_part_options(parser, SIZES)
    options = parser.parse_args()
    if reason := find_missing_binaries():
        raise SystemExit(reason)
    compile_sources(REPOSITORY)
    settings = {"trials": options.trials} | {name: asdict(size) for name, size in SIZES.items()}
    parts = StoredParts("operations", settings, options, is_full_run=options.trials == TRIALS)
    with create_work_directory() as folder, run_server(folder) as server:
        for size in parts.select(SIZES):
            with prepare_inputs(server, size, SIZES[size], folder / size) as inputs:
                seconds = {}
                for name, operation in OPERATIONS.items():
                    seconds[name] = time_operation(operation, inputs, options.trials)
                    print(f"{name}, {size}: {dict(seconds[name])}", flush=True)
            parts.store(size, {"seconds": seconds})
            parts.file.with_suffix(".md").write_text(format_table(parts.results))
    if options.trials == TRIALS and "small" in parts.results:
        record_cli_time(parts.results["small"])
    print(format_table(parts.results))


if __name__ == "__main__":
    main()
