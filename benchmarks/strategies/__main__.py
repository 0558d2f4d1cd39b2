"""Measure the traffic, step time, memory and accuracy of every strategy: `make bench NAME=strategies`.

It also measures pipeline idle time and time to accuracy on a slow link. The results go to strategies.json, .md, .png
and strategies-link.png in benchmarks/results. Earlier results that are not measured again are kept, so the parts can
run separately. README.md in this directory describes the method.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.strategies import bubble, link, measure, plot, report, workload
from benchmarks.strategies.report import BASELINE_DDP
from benchmarks.strategies.rows import ROWS, Row, select_rows
from dev.access import REPOSITORY
from dev.cluster.progress import step

OUT = REPOSITORY / "benchmarks" / "results"
PARTS = ("counts", "race", "long", "accuracy", "bubble", "link")
LINK_TIME_LIMIT = 150
"""Default training time limit on the slow link, twice what the DDP baseline needs."""
SEEDS = [1, 2, 3]
"""The first row runs with all of these seeds to show the spread. The others use the first."""


def main() -> None:
    """Run the selected parts and write the results after each measurement."""
    args = _parse_args()
    results = _load_results(args.out)
    results |= {
        "platform": platform.platform(), "cores": os.cpu_count(),
        "options": {name: getattr(args, name) for name in ("blocks", "patience", "steps", "seconds", "seeds")},
    }  # fmt: skip

    def save() -> None:
        _write(results, args.out)

    for part, measure_row in _row_parts(args).items():
        if part in args.parts:
            for row in select_rows(args.only, BASELINE_DDP):
                with step(f"{part}: {row.name}"):
                    results["rows"].setdefault(row.name, {})[part] = measure_row(row)
                save()
    if "bubble" in args.parts:
        with step("idle time of pipelines"):
            results["bubble"] = bubble.measure(args.quick)
        save()
    if "link" in args.parts:
        results.setdefault("link", {})
        for message in link.measure(args.seconds, args.seeds, args.only, results["link"]):
            print(f"  {message}", flush=True)
            save()
    save()
    print(report.table(results))


def _row_parts(args: argparse.Namespace) -> dict[str, Callable[[Row], Any]]:
    def accuracy(row: Row) -> list[float]:
        seeds = SEEDS if row is ROWS[0] and not args.quick else SEEDS[:1]
        return measure.accuracy(row, args.steps, seeds)

    def step_time(row: Row) -> dict[str, Any]:
        return measure.step_times(row, args.blocks, args.patience)

    def long_step_time(row: Row) -> dict[str, Any]:
        return measure.step_times(row, args.blocks, args.patience, measure.LONG * workload.BATCH)

    return {"counts": measure.counts, "race": step_time, "long": long_step_time, "accuracy": accuracy}


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.strategies", description=__doc__)
    parser.add_argument("--only", nargs="+", metavar="NAME", help="measure only these strategies")
    parser.add_argument("--parts", nargs="+", default=list(PARTS), choices=PARTS)
    parser.add_argument("--blocks", type=int, default=15, help="minimum number of timed blocks of 16 steps")
    parser.add_argument("--patience", type=float, default=180, help="seconds to spend on an inconclusive ratio")
    parser.add_argument("--steps", type=int, default=450, help="training steps of the accuracy part")
    parser.add_argument(
        "--seconds", type=float, default=LINK_TIME_LIMIT, help="training time limit per run on the slow link"
    )
    parser.add_argument("--seeds", type=int, default=3, help="seeds on the slow link; the median is reported")
    parser.add_argument("--quick", action="store_true", help="smoke test with few steps")
    parser.add_argument("--out", type=Path, default=OUT)
    args = parser.parse_args()
    if args.quick:
        args.blocks = 3
        args.patience = 0
        args.steps = 100
        args.seconds = 10
        args.seeds = 1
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
    (out / "strategies.md").write_text(report.table(results))
    plot.draw(results, out)


if __name__ == "__main__":
    main()
