"""Measure the traffic, memory and accuracy of every strategy: `make bench NAME=strategies`.

The results go to strategies.json and strategies.md in benchmarks/results. Earlier results that are not measured again
are kept, so the parts can run separately. README.md in this directory describes the method.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.strategies import measure, report
from benchmarks.strategies.rows import ROWS, Row, select_rows
from dev.access import REPOSITORY
from dev.cluster.progress import step

OUT = REPOSITORY / "benchmarks" / "results"
PARTS = ("counts", "accuracy")
SEEDS = [1, 2, 3]
"""The first row runs with all of these seeds to show the spread. The others use the first."""


def main() -> None:
    """Run the selected parts and write the results after each measurement."""
    args = _parse_args()
    results = _load_results(args.out)
    results |= {"platform": platform.platform(), "cores": os.cpu_count(), "options": {"steps": args.steps}}

    for part, measure_row in _row_parts(args).items():
        if part in args.parts:
            for row in select_rows(args.only):
                with step(f"{part}: {row.name}"):
                    results["rows"].setdefault(row.name, {})[part] = measure_row(row)
                _write(results, args.out)
    print(report.format_table(results["rows"]))


def _row_parts(args: argparse.Namespace) -> dict[str, Callable[[Row], Any]]:
    def accuracy(row: Row) -> list[float]:
        seeds = SEEDS if row is ROWS[0] and not args.quick else SEEDS[:1]
        return measure.accuracy(row, args.steps, seeds)

    return {"counts": measure.counts, "accuracy": accuracy}


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.strategies", description=__doc__)
    parser.add_argument("--only", nargs="+", metavar="NAME", help="measure only these strategies")
    parser.add_argument("--parts", nargs="+", default=list(PARTS), choices=PARTS)
    parser.add_argument("--steps", type=int, default=450, help="training steps of the accuracy part")
    parser.add_argument("--quick", action="store_true", help="smoke test with few steps")
    parser.add_argument("--out", type=Path, default=OUT)
    args = parser.parse_args()
    if args.quick:
        args.steps = 100
    return args


def _load_results(out: Path) -> dict[str, Any]:
    file = out / "strategies.json"
    results: dict[str, Any] = json.loads(file.read_text()) if file.exists() else {"rows": {}}
    return results


def _write(results: dict[str, Any], out: Path) -> None:
    out.mkdir(parents=True, exist_ok=True)
    order = [row.name for row in ROWS]
    results["rows"] = dict(sorted(results["rows"].items(), key=lambda item: order.index(item[0])))
    (out / "strategies.json").write_text(json.dumps(results, indent=1) + "\n")
    (out / "strategies.md").write_text(report.format_table(results["rows"]) + "\n")


if __name__ == "__main__":
    main()
