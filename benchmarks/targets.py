"""Record results in `results/targets.json`, and regenerate their tables in the manual and the READMEs.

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
FRONT_PAGE = Path(__file__).parents[1] / "README.md"
SUMMARIES = {
    "protection": {
        "gpu_step_time": "A step on one GPU, for the worst of three programs",
        "gpu_snapshot_cost": "The training time that a snapshot of a Llama with 1.1 billion parameters costs",
        "gpu_kill_cost": "The time that this Llama loses to a kill",
        "gpu_copy_share": "The copy of a snapshot from a GPU",
        "loop_step_time": "A very short step of a DDP loop with `resumeLoops`",
        "python_state_cost": "A snapshot of a million small dicts",
        "device_waits": "Added waits for the simulated GPU, apart from snapshots and saves",
    },
    "scale": {
        "pods_vs_jobset": "Creating the pods of many jobs",
        "large_job_recovery": "The operator's part of a recovery, with simulated workers",
        "operator_memory_mib": "The operator's memory",
    },
}
"""The tables of `PAGE` that compare disttrain with a baseline, with the label of each target in them."""
HEADLINES = {
    "loop_step_time": "A very short step without failures",
    "lost_time_vs_torchrun": "Time lost to a kill every two minutes, with 1 GB of state",
}
"""The results that `FRONT_PAGE` repeats."""
COUNTS = {
    "healed_share": "Trainer and loop jobs that healed one of the 13 faults, with torchrun's weights",
    "false_actions": "Healthy programs that look faulty and were harmed",
    "worse_than_torchrun": "Generated scripts that ended worse than under torchrun",
    "wrong_successes": "Generated scripts that succeeded with a wrong result",
    "continued_share": "Generated scripts that ended right without going back beyond their last snapshot",
    "needless_stops": "Healthy programs that a fault ended, or sent back beyond their last snapshot",
    "first_try_share": "Public programs that continued through a kill and a stop at their first try, and ended right",
    "first_try_wrong_successes": "Public programs that succeeded with other weights",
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


def format_version() -> str:
    """Return the line that ends a generated block whose table has no column for the version."""
    return f"Measured on version {read_version()}.\n\n"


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
    """Write the tables of all pages."""
    replace_block(PAGE, "correctness", f"\n{format_counts(results)}\n")
    replace_block(README, "missed", f"\n{format_misses(results)}\n")
    replace_block(FRONT_PAGE, "headlines", f"\n{format_headlines(results)}\n")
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


def format_headlines(results: Mapping[str, Mapping[str, Any]]) -> str:
    """Format the results in `HEADLINES`."""
    fields = ("ours", "baseline", "version")
    rows = [(label, *(results[name][field] for field in fields)) for name, label in HEADLINES.items()]
    return _format_table(("Measurement", "disttrain", "Compared with", "Version"), rows)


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
