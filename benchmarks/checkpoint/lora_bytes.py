"""`lora_checkpoint_bytes`: what each checkpoint after the first adds to the volume, relative to an older commit.

Both commits train distilgpt2 with LoRA and save after every step. The sizes come from the file system, not from what
the runtime reports, and a file with several hard links counts for the first checkpoint that has it.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.compare_commits import build_environment, check_out
from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from dev.access import REPOSITORY

Sample = dict[str, Any]
OURS = "disttrain"
BASELINE = "647bbbd"
STEPS = 4
LAYERS = 6


def measure_added_bytes(checkpoints: Path) -> list[int]:
    """Return the size of the files that each checkpoint has and no earlier one does, oldest first."""
    seen: set[int] = set()
    added = []
    for checkpoint in sorted(checkpoints.glob("step-*")):
        sizes = {status.st_ino: status.st_size for status in (path.stat() for path in checkpoint.iterdir())}
        added.append(sum(size for inode, size in sizes.items() if inode not in seen))
        seen |= sizes.keys()
    return added


def train(checkout: Path, folder: Path, options: argparse.Namespace) -> list[int]:
    """Train with the runtime of a checkout, and return the bytes that each checkpoint has added."""
    folder.mkdir()
    shutil.copy(Path(__file__).with_name("lora_task.py"), folder)
    command = [sys.executable, "-m", "disttrain_runtime.worker", "--entrypoint", "lora_task:build", "--sync"]
    command += ["--checkpoints", "job", "--every-steps", "1", "--keep", str(options.steps)]
    command += ["--", f"--steps={options.steps}", f"--layers={options.layers}"]
    subprocess.run(command, cwd=folder, env=build_environment(checkout), check=True)
    added = measure_added_bytes(folder / "job" / "checkpoints")
    shutil.rmtree(folder)
    return added


def _list_megabytes(samples: Sequence[Sample], arm: str) -> list[float]:
    return [size / 1e6 for sample in samples if sample["arm"] == arm for size in sample["bytes"]]


def summarize(samples: Sequence[Sample]) -> TargetResult:
    """Compare the mean sizes after the first checkpoint."""
    (our_first, *ours), (their_first, *baseline) = (_list_megabytes(samples, arm) for arm in (OURS, BASELINE))
    ratio = statistics.mean(ours) / statistics.mean(baseline)
    return TargetResult(
        value=ratio,
        target="<= 0.01",
        met=ratio <= 0.01,
        ours=f"{statistics.mean(ours):.2f} MB",
        baseline=f"{statistics.mean(baseline):.0f} MB ({BASELINE})",
        n=len(ours),
        note=f"The first checkpoint has {our_first:.0f} MB, against {their_first:.0f} MB with tied weights twice.",
        command="make bench-lora-checkpoints",
    )


def build_report(samples: Sequence[Sample]) -> Report:
    """Present the megabytes that the checkpoints add."""
    groups = {arm: _list_megabytes(samples, arm) for arm in (OURS, BASELINE)}
    rows = [[arm, f"{sizes[0]:.2f}", f"{statistics.mean(sizes[1:]):.2f}"] for arm, sizes in groups.items()]
    columns = ("system", "first checkpoint, MB", "each later one, MB")
    return Report(columns=columns, rows=rows, groups=groups, label="MB per checkpoint", scale="log")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=STEPS, help=f"only {STEPS} is recorded")
    parser.add_argument("--layers", type=int, default=LAYERS, help=f"only {LAYERS} is recorded")
    options = parser.parse_args()
    with create_work_directory() as directory, check_out(BASELINE) as baseline:
        checkouts = {OURS: REPOSITORY, BASELINE: baseline}
        samples = [{"arm": arm, "bytes": train(path, directory / arm, options)} for arm, path in checkouts.items()]
    is_full_run = (options.steps, options.layers) == (STEPS, LAYERS)
    publish("lora_checkpoint_bytes", samples, build_report(samples), summarize(samples), is_full_run=is_full_run)


if __name__ == "__main__":
    main()
