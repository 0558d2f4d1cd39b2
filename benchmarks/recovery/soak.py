"""Check for leaks over 1,000 consecutive recoveries: `make bench NAME=soak`.

Rank 1 is killed repeatedly. After each recovery, the benchmark samples the memory, file descriptors and threads of rank
0, its agent and the operator. It prints their growth and writes soak.json and soak.png.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import tempfile
from pathlib import Path
from typing import Any

import psutil

from benchmarks.recovery.__main__ import EVERY_STEPS as SIZES
from benchmarks.recovery.__main__ import OUT
from benchmarks.recovery.session import RECOVERY_SECONDS, START_SECONDS, inject_and_wait, wait_for_step
from benchmarks.recovery.step_log import StepLog
from benchmarks.recovery.systems.base import Run
from benchmarks.recovery.systems.disttrain import Disttrain
from dev.cluster.progress import print_line, step

BETWEEN_STEPS, EVERY_STEPS = 25, 5
"""Faults are far enough apart for a new checkpoint. Without one, the operator backs off for up to a minute."""
RESOURCES = ("rss_mib", "descriptors", "threads")


def sample_usage(pid: int) -> dict[str, float]:
    """Return the resource usage of a process."""
    process = psutil.Process(pid)
    with process.oneshot():
        return {
            "pid": pid, "rss_mib": process.memory_info().rss / 2**20, "descriptors": process.num_fds(),
            "threads": process.num_threads(),
        }  # fmt: skip


def soak(run: Run, recoveries: int) -> list[dict[str, Any]]:
    """Run the recoveries and return one row for each."""
    run.folder.mkdir(parents=True)
    step_log = StepLog(run.step_log)
    rows: list[dict[str, Any]] = []
    with Disttrain().train(run) as job, step(f"{recoveries} recoveries") as current:
        wait_for_step(run.every_steps + 1, START_SECONDS, job, run, step_log)
        while len(rows) < recoveries:
            wait_for_step(step_log.refresh().latest_step + BETWEEN_STEPS, RECOVERY_SECONDS, job, run, step_log)
            recovery = inject_and_wait(job, run, step_log, 1)
            rank = step_log.pid(0)
            usage = {
                "rank": sample_usage(rank),
                "agent": sample_usage(psutil.Process(rank).ppid()),
                "operator": sample_usage(job.operator_pid),
            }
            rows.append({"new_at": recovery.new_at, **usage})
            current.note = f"{len(rows)}, the last in {recovery.new_at:.2f} s"
    return rows


def growth(rows: list[dict[str, Any]], component: str, resource: str) -> tuple[float, float]:
    """Return the medians of the second and the last tenth of the run. The first tenth is warm-up."""
    tenth = max(1, len(rows) // 10)
    values = [row[component][resource] for row in rows]
    return statistics.median(values[tenth : 2 * tenth] or values), statistics.median(values[-tenth:])


def plot(rows: list[dict[str, Any]], file: Path) -> None:
    """Plot each resource and the recovery time."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(1, len(RESOURCES) + 1, figsize=(15, 3.4))
    for axis, resource in zip(axes, RESOURCES, strict=False):
        for component in ("rank", "agent", "operator"):
            axis.plot([row[component][resource] for row in rows], label=component, linewidth=1)
        axis.set(title=resource, xlabel="recovery", ylim=(0, None))
    axes[0].legend()
    axes[-1].plot([row["new_at"] for row in rows], ".", markersize=3)
    axes[-1].set(title="seconds to the first new step", xlabel="recovery", ylim=(0, None))
    figure.tight_layout()
    figure.savefig(file, dpi=110)


def main() -> None:
    """Run the benchmark, write the results and print the growth."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery.soak", description=__doc__)
    parser.add_argument("--recoveries", type=int, default=1000)
    parser.add_argument("--megabytes", type=int, default=4, choices=sorted(SIZES))
    parser.add_argument("--out", type=Path, default=OUT)
    args = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="soak-")) / "run"
    rows = soak(Run(folder=folder, megabytes=args.megabytes, every_steps=EVERY_STEPS), args.recoveries)
    args.out.mkdir(parents=True, exist_ok=True)
    (args.out / "soak.json").write_text(json.dumps(rows) + "\n")
    plot(rows, args.out / "soak.png")
    print_line(f"rank 0 was {len({row['rank']['pid'] for row in rows})} process(es) during {len(rows)} recoveries")
    for component in ("rank", "agent", "operator"):
        changes = (
            f"{resource} {before:.0f} → {after:.0f}"
            for resource in RESOURCES
            for before, after in [growth(rows, component, resource)]
        )
        print_line(f"{component}: {', '.join(changes)}")
    shutil.rmtree(folder.parent, ignore_errors=True)


if __name__ == "__main__":
    main()
