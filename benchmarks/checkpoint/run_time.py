"""`checkpoint_run_time`: the wall time of a run with 20 checkpoints of 400 MB, relative to tuned DCP `async_save`.

One single-threaded rank trains the same model on both sides (see `run_time_program`), so the writer has a core to
itself, as it has beside a GPU. The time runs from the end of the first step until the process has exited with its last
checkpoint on disk. Both sides call fsync, keep two checkpoints, and wait for a checkpoint before they start the next.
Our side is the real worker, with its consistency checks, digests and read-back verification.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Sequence
from pathlib import Path
from shutil import rmtree
from typing import Any

from benchmarks.checkpoint import run_time_program as program
from benchmarks.recovery.systems.base import RANK_ENV, run_python, source_path
from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.scripts.throughput import estimate_ratio
from dev.ports import allocate_port

Sample = dict[str, Any]
OURS = "disttrain"
ARMS = {
    OURS: "ours",
    "DCP, process": "process",
    "DCP, thread": "thread",
    "disttrain, no saves": "ours",
    "plain, no saves": "none",
}
MEGABYTES = 400
CHECKPOINTS = 20
EVERY_STEPS = 8
PAIRS = 3


def build_command(arm: str, folder: Path, options: argparse.Namespace) -> list[str]:
    """Return the arguments of Python for one run."""
    sizes = {"megabytes": options.megabytes, "every_steps": options.every_steps, "checkpoints": options.checkpoints}
    if ARMS[arm] != "ours":
        return ["-m", program.__name__, str(folder), *map(str, sizes.values()), ARMS[arm]]
    saving = ["--checkpoints", str(folder / "job"), f"--every-steps={options.every_steps}", f"--keep={program.KEEP}"]
    arguments = [f"--{name}={value}" for name, value in (sizes | {"folder": folder, "wait": arm == OURS}).items()]
    entrypoint = ["--entrypoint", f"{program.__name__}:build"]
    return ["-m", "disttrain_runtime.worker", *entrypoint, *(saving if arm == OURS else []), "--", *arguments]


def time_run(arm: str, folder: Path, options: argparse.Namespace) -> float:
    """Train once and return the seconds from the first step to the exit."""
    folder.mkdir()
    os.sync()
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(allocate_port())}
    rank = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
    environment = RANK_ENV | address | rank | {"PYTHONPATH": source_path(), "CUDA_VISIBLE_DEVICES": ""}
    with run_python(build_command(arm, folder, options), environment, folder / "log") as child:
        if child.wait():
            raise SystemExit(f"{arm} failed; its log is in {folder}")
        ended = time.monotonic()
    events = [line.split() for line in (folder / "events").read_text().splitlines()]
    saved = sum(name == program.CHECKPOINT for name, _ in events) + (arm == OURS)  # The worker waits for the last one.
    if saved != (0 if arm.endswith("no saves") else options.checkpoints):
        raise SystemExit(f"{arm} wrote {saved} checkpoints; its log is in {folder}")
    rmtree(folder)
    return ended - next(float(at) for name, at in events if name == program.START)


def _list_seconds(samples: Sequence[Sample], arm: str) -> list[float]:
    return [sample["seconds"] for sample in samples if sample["arm"] == arm]


def summarize(samples: Sequence[Sample]) -> TargetResult:
    """Compare our runs with those of the faster kind of DCP that was measured."""
    rivals = {sample["arm"] for sample in samples if sample["arm"].startswith("DCP")}
    rival = min(rivals, key=lambda arm: statistics.median(_list_seconds(samples, arm)))
    ours = _list_seconds(samples, OURS)
    baseline = _list_seconds(samples, rival)
    ratio, low, high = estimate_ratio(ours, baseline)
    return TargetResult(
        value=ratio,
        target="<= 1.0",
        met=ratio <= 1,
        ours=f"{statistics.median(ours):.1f} s",
        baseline=f"{statistics.median(baseline):.1f} s ({rival})",
        n=len(ours),
        note=f"95 % interval {low:.3f} to {high:.3f}. One rank, with a free core for the writer.",
        command="make bench NAME=checkpoint-run-time",
    )


def build_report(samples: Sequence[Sample]) -> Report:
    """Present the wall times."""
    groups = {arm: seconds for arm in ARMS if (seconds := _list_seconds(samples, arm))}
    rows = [[arm, len(s), *(f"{f(s):.2f}" for f in (statistics.median, min, max))] for arm, s in groups.items()]
    return Report(
        columns=("system", "n", "seconds p50", "fastest", "slowest"), rows=rows, groups=groups, label="seconds"
    )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=PAIRS, help=f"at least {PAIRS} are recorded")
    parser.add_argument("--megabytes", type=int, default=MEGABYTES)
    parser.add_argument("--checkpoints", type=int, default=CHECKPOINTS)
    parser.add_argument("--every-steps", type=int, default=EVERY_STEPS)
    parser.add_argument("--also", nargs="+", default=[], choices=list(ARMS)[3:], help="further systems in each pair")
    options = parser.parse_args()
    arms = [*list(ARMS)[:3], *options.also]
    samples = []
    with create_work_directory() as directory:
        for pair in range(options.pairs):
            for arm in arms[::-1] if pair % 2 else arms:
                samples.append({"arm": arm, "pair": pair, "seconds": time_run(arm, directory / "run", options)})
                print(f"pair {pair}, {arm}: {samples[-1]['seconds']:.2f} s", flush=True)
    sizes = (options.megabytes, options.checkpoints, options.every_steps)
    is_full_run = sizes == (MEGABYTES, CHECKPOINTS, EVERY_STEPS) and options.pairs >= PAIRS
    publish("checkpoint_run_time", samples, build_report(samples), summarize(samples), is_full_run=is_full_run)


if __name__ == "__main__":
    main()
