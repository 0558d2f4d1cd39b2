"""Counts the waits for the simulated GPU that disttrain adds to each step of a program, by source line."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from disttrain_runtime.recovery.sync.points import FIRST_REVIEWS
from support.gpu.simulator import build_simulator_environment
from support.harness.local_run import LocalRun, build_environment
from support.harness.warm_python import run_python

PROGRAM = Path(__file__).parent / "programs" / "device_waits.py"


def find_added_waits(
    loop: str, steps: int, folder: Path, snapshot_every_steps: int | None = None
) -> list[tuple[list[Counter[str]], list[int]]]:
    """Return for each rank the added waits of each step by line, and the steps with a snapshot. The last one saves."""
    gpus = build_simulator_environment()
    program = [str(PROGRAM), loop, str(steps), str(folder)]
    spec: dict[str, Any] = {"workers": 1, "processesPerWorker": 2, "checkpoint": {"everySteps": steps}}
    if loop == "task":
        spec["entrypoint"] = f"support.gpu.programs.{PROGRAM.stem}:build_task"
        spec["args"] = [f"--steps={steps}", f"--folder={folder}"]
    else:
        spec["command"] = ["python", *program]
        spec["recovery"] = {"resumeLoops": loop in ("own_loop", "loop_without_waits")}
    with LocalRun(folder, env=gpus, snapshot_steps=snapshot_every_steps, **spec) as run:
        if run.wait(600)["status"]["state"] != "Succeeded":
            raise RuntimeError(f"the job has failed:\n{run.log}")
    ours = _read_waits(folder)
    if loop == "task":
        return ours
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    run_python([*torchrun, *program], env=build_environment(gpus), cwd=folder, scripts=[PROGRAM], timeout=600)
    return [
        ([a - b for a, b in zip(waits, plain, strict=True)], snapshots)
        for (waits, snapshots), (plain, _) in zip(ours, _read_waits(folder), strict=True)
    ]


def _read_waits(folder: Path) -> list[tuple[list[Counter[str]], list[int]]]:
    ranks = [json.loads((folder / f"waits-{rank}.json").read_text()) for rank in range(2)]
    return [([Counter(step) for step in rank["waits"]], rank["snapshots"]) for rank in ranks]


def select_ordinary(waits: Sequence[Any], snapshots: Sequence[int]) -> list[Any]:
    """Return the waits of the steps that have neither a snapshot nor one of the first reviews."""
    return [each for step, each in enumerate(waits, 1) if step not in (*snapshots, *FIRST_REVIEWS)]
