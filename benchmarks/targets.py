"""Record results in `results/targets.json`, and regenerate their tables in `docs/benchmarks.md` and `README.md`.

`python -m benchmarks.targets` only regenerates the tables.
"""

from __future__ import annotations

import json
import operator
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

TARGETS = Path(__file__).parent / "results" / "targets.json"
PAGE = Path(__file__).parents[1] / "docs" / "benchmarks.md"
README = Path(__file__).parent / "README.md"
SUMMARIES = {
    "protection": {
        "whole_job_time": "A job with 1 GB of state and no fault, from its launch to its exit",
        "checkpoint_cost": "The time that a periodic checkpoint of 1 GB adds to training",
        "loop_step_time": "A short step of a DDP loop with `resumeLoops`",
        "api_step_time": "A short step with `protect`",
        "lora_snapshot_bytes": "The size of a snapshot with LoRA",
    },
    "restarts": {
        "dead_node_vs_jobset": "The loss of a job's only node",
        "fix_to_step": "From a corrected script to its first new step, for a Trainer with 1 GB of state",
        "spot_time_vs_fixed": "The duration of an elastic job on spot nodes",
        "bucket_restore_time": "A restore of 2 GB from a bucket with 40 MB/s for each connection",
    },
    "scale": {
        "transfer_time": "The slowest copy of 300 MB or 5,000 small files, to or from a volume",
        "input_fetch_time": "An input of 2 GB for four pods, from a bucket with 40 MB/s for each connection",
        "pods_vs_jobset": "Creating the pods of many jobs",
        "large_job_recovery": "The operator's part of a recovery, with simulated workers",
    },
}
"""The tables of `PAGE` that compare disttrain with a baseline, with the label of each target in them."""
COUNTS = {
    "healed_share": "Trainer and loop jobs that healed one of the 13 faults, with torchrun's weights",
    "false_actions": "Healthy programs that look faulty and were harmed",
    "exact_share": "Recoveries of the tested libraries that were bit-identical",
    "silent_optimizers": "Optimizers that were restored wrongly without a report",
    "worse_than_torchrun": "Generated scripts that ended worse than under torchrun",
    "wrong_successes": "Generated scripts that succeeded with a wrong result",
    "continued_share": "Generated scripts that ended right without going back beyond their last snapshot",
    "needless_stops": "Healthy programs that a fault ended, or sent back beyond their last snapshot",
    "first_try_share": "Public programs that continued through a kill and a stop at their first try, and ended right",
    "first_try_wrong_successes": "Those that succeeded with other weights",
    "wrong_splits": "Generated tasks that a split trained wrongly",
    "split_share": "Share of those without any coupling that were accepted and matched",
    "bug_attempts": "The cost of ten kinds of bug, in the set-up, a step, an evaluation or the final save",
    "jobs_lost_to_services": "Jobs that were lost to passing errors of a bucket",
    "false_input_warnings": "Jobs with a wrong or a missing warning about slow data loading",
    "wrong_blames": "Simulated histories, of 2,000, in which a healthy node was blamed",
    "unhealed_histories": "Simulated histories that were not healed",
    "planner_mutants_caught": "Random mutants of the planner that its unit tests caught",
}
"""The labels of the targets that count right or wrong outcomes."""
_COMPARISONS = {"<=": operator.le, ">=": operator.ge}


def is_met(value: float, target: str) -> bool:
    """Return whether a value meets a target such as "<= 0.2"."""
    comparison, limit = target.split()
    return bool(_COMPARISONS[comparison](value, float(limit)))


def read_version() -> str:
    """Return the version of this checkout, which an installed package may not have."""
    return str(tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]["version"])


def record_target(name: str, value: float, target: str | None, **details: Any) -> None:
    """Replace the latest result of one target, and record the version of the checkout with it.

    Args:
        name: The target's ID.
        value: A ratio of two measurements, or an absolute figure in the unit that the ID names.
        target: "<=" or ">=", a space, and the limit. None is for a figure that is published without a target.
        **details: `ours`, `baseline`, `n`, `commit` and `command`, and optionally a `note`.
    """
    results = json.loads(TARGETS.read_text()) if TARGETS.exists() else {}
    results[name] = {"value": round(value, 3)}
    if target is not None:
        results[name] |= {"target": target, "met": is_met(value, target)}
    results[name] |= details | {"version": read_version()}
    TARGETS.write_text(json.dumps(results, indent=1) + "\n")
    write_tables(results)


def write_tables(results: Mapping[str, Mapping[str, Any]]) -> None:
    """Write the tables of both pages."""
    replace_block(PAGE, "correctness", f"\n{format_counts(results)}\n")
    replace_block(README, "missed", f"\n{format_misses(results)}\n")
    for block, labels in SUMMARIES.items():
        replace_block(PAGE, block, f"\n{format_summary(results, labels)}\n")


def replace_block(page: Path, name: str, text: str) -> None:
    """Replace what is between the two comments that mark a generated block."""
    begin, end = f"<!-- {name}: generated from benchmarks/results -->\n", f"<!-- end of {name} -->\n"
    old = page.read_text()
    page.write_text(old[: old.index(begin)] + begin + text + old[old.index(end) :])


def format_summary(results: Mapping[str, Mapping[str, Any]], labels: Mapping[str, str]) -> str:
    """Format some results beside their baselines."""
    found = [(label, results[name]) for name, label in labels.items() if name in results]
    rows = [(label, row["ours"], row["baseline"], row["n"], *_format_origin(row)) for label, row in found]
    return _format_table(("Measurement", "disttrain", "Compared with", "Runs", "Version", "Command"), rows)


def format_counts(results: Mapping[str, Mapping[str, Any]]) -> str:
    """Format the results of the targets in `COUNTS`."""
    found = [(label, results[name]) for name, label in COUNTS.items() if name in results]
    rows = [(label, row["ours"], *_format_origin(row)) for label, row in found]
    return _format_table(("Count", "Result", "Version", "Command"), rows)


def format_misses(results: Mapping[str, Mapping[str, Any]]) -> str:
    """Format every result that misses its target, so that the page cannot leave out an unfavorable one."""
    missed = {name: row for name, row in results.items() if "target" in row and not row["met"]}
    rows = [(f"`{name}`", row["value"], row["target"], row["ours"], row["version"]) for name, row in missed.items()]
    return _format_table(("ID", "Value", "Target", "Measured", "Version"), rows)


def _format_origin(row: Mapping[str, Any]) -> tuple[str, str]:
    return row["version"], f"`{row['command']}`"


def _format_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [f"| {' | '.join(map(str, cells))} |\n" for cells in (header, *rows)]
    lines.insert(1, "|---" * len(header) + "|\n")
    return "".join(lines)


if __name__ == "__main__":
    write_tables(json.loads(TARGETS.read_text()))
