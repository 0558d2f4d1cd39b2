"""Record the results of public programs with their own loop, whose code is not in this repository.

    python -m benchmarks.compatibility.programs FOLDER...

Each folder has `report.json`, the output of `disttrain verify --baseline --resume-loops --output=json`, and
`about.json` with the keys `program`, `version`, `changes`, `commit`, `is_held_out` and `first_try`. Afterward,
`python -m benchmarks.compatibility.first_try` counts the silent differences of all programs.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from benchmarks.compatibility.__main__ import PROGRAMS, RESULTS, write_results
from benchmarks.compatibility.catalog import list_cells
from benchmarks.compatibility.table import count_cells
from benchmarks.targets import read_version, record_target

_ABOUT = ("version", "changes", "commit", "is_held_out", "first_try")


def main(folders: list[str]) -> None:
    """Add the folders' results to the stored ones, and write the page and the targets."""
    results = json.loads(PROGRAMS.read_text()) if PROGRAMS.exists() else {}
    for folder in map(Path, folders):
        about, report = (json.loads((folder / name).read_text()) for name in ("about.json", "report.json"))
        measured = {"faults": list_cells(report), "disttrain": read_version()}
        results[about["program"]] = {key: about[key] for key in _ABOUT} | measured
    PROGRAMS.write_text(json.dumps(results, indent=1) + "\n")
    write_results(json.loads(RESULTS.read_text()))
    counts = count_cells(results)
    commits = ", ".join(sorted({result["commit"] for result in results.values()}))
    details = {
        "baseline": "an undisturbed run",
        "n": 1,
        "commit": commits,
        "command": "disttrain verify --baseline --resume-loops",
    }
    cells = f"of {counts.total} cells of {len(results)} programs"
    share = counts.identical / counts.total
    record_target("loop_exact_share", share, ">= 0.9", ours=f"{counts.identical} {cells}", **details)


if __name__ == "__main__":
    main(sys.argv[1:])
