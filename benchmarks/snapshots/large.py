"""The time and the memory for each GB of a large FSDP2 loop that loses one of its two pods."""

from __future__ import annotations

import argparse
import json
import math
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.recovery.systems.base import RANK_ENV
from benchmarks.report import RESULTS
from benchmarks.scripts.results import create_work_directory
from benchmarks.scripts.systems import SHARED_ENV
from benchmarks.targets import PAGE, format_version, replace_block
from support.harness.local_run import LocalRun, build_environment, find_condition, parse_digests

SCRIPT = Path(__file__).with_name("large_script.py")
RANKS = 2
GIGABYTES, MIN_RECORDED_GIGABYTES = 5.0, 4.0
WIDTH = 2048
LAYER_BYTES = 12 * WIDTH * (WIDTH + 3)
"""The weights and the two moments of AdamW."""
EVERY_STEPS, KILL_STEP, STEPS = 3, 8, 10
TIMEOUT_SECONDS = 600
POD_GIGABYTES, OTHER_SECONDS = 10, 81
"""The state of a pod in the page's model, and the parts of its recovery besides the load."""


class StepEnd(NamedTuple):
    """A line of the script's log. `at` is in monotonic seconds."""

    step: int
    rank: int
    pid: int
    at: float


def read_steps(run: LocalRun, after: float = 0.0) -> list[dict[int, StepEnd]]:
    """Return the steps that all ranks have ended, in processes that made their first one after a given time."""
    lines = re.findall(r"step=(\d+) rank=(\d+) pid=(\d+) at=([\d.]+);", run.log)
    ends = [StepEnd(int(step), int(rank), int(pid), float(at)) for step, rank, pid, at in lines]
    old = {end.pid for end in ends if end.at <= after}
    steps: dict[int, dict[int, StepEnd]] = {}
    for end in ends:
        if end.pid not in old:
            steps.setdefault(end.step, {})[end.rank] = end
    return [step for step in steps.values() if len(step) == RANKS]


def read_used_gigabytes() -> float:
    """Return the machine's anonymous and shared memory, in which a page that several processes map counts once."""
    sizes = re.findall(r"^(?:AnonPages|Shmem): +(\d+)", Path("/proc/meminfo").read_text(), re.MULTILINE)
    return sum(map(int, sizes)) * 1024 / 1e9


@contextmanager
def sample_memory() -> Iterator[list[float]]:
    """Yield a growing list of how many GB more the machine uses than before the block."""
    idle, readings, is_done = read_used_gigabytes(), [0.0], threading.Event()

    def sample() -> None:
        while not is_done.wait(0.05):
            readings.append(read_used_gigabytes() - idle)

    threading.Thread(target=sample, daemon=True).start()
    try:
        yield readings
    finally:
        is_done.set()


def run_torchrun(folder: Path, program: Sequence[str]) -> tuple[dict[int, str], dict[str, float]]:
    """Return the digests and the measurements of a run without a fault."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={RANKS}", *program]
    with sample_memory() as memory:
        log = subprocess.check_output(command, cwd=folder, env=build_environment(RANK_ENV | SHARED_ENV), text=True)
    ends = map(float, re.findall(r"rank=0 pid=\d+ at=([\d.]+);", log))
    step_seconds = median(after - before for before, after in pairwise(ends))
    return parse_digests(log), {"torchrun_peak_gigabytes": max(memory), "step_seconds": step_seconds}


def lose_pod(folder: Path, program: Sequence[str], digests: Mapping[int, str]) -> dict[str, float]:
    """Kill the second pod, check the job's result, and return the measurements."""
    (hold := folder / f"hold-{KILL_STEP + 1}").touch()
    with sample_memory() as memory, redirect_stdout(None), LocalRun(
        folder, ["python", *program], workers=RANKS, checkpoint={"volume": {"size": "50Gi"}, "everySteps": 1000},
        recovery={"resumeLoops": True}, snapshot_steps=EVERY_STEPS,
    ) as run:  # fmt: skip
        run.wait_until(lambda: len(read_steps(run)) == KILL_STEP, TIMEOUT_SECONDS)
        time.sleep(5)  # The snapshot must have reached the buddy.
        readings_before, killed_at = len(memory), time.monotonic()
        run.kill_worker(1)
        hold.unlink()
        job = run.wait(TIMEOUT_SECONDS)
    recovery, exact = job["status"]["recovery"], find_condition(job, "RecoveryExact")
    ends = {step[0].step: max(end.at for end in step.values()) - killed_at for step in read_steps(run, killed_at)}
    outcome = (job["status"]["state"], recovery["last"].get("source"), min(ends, default=0), exact.get("status"))
    if outcome != ("Succeeded", "memory", KILL_STEP // EVERY_STEPS * EVERY_STEPS + 1, "True"):
        raise SystemExit(f"The job in {folder} has not recovered exactly from memory: {outcome}, {recovery}, {exact}")
    if len(digests) != RANKS or run.digests != digests:
        raise SystemExit(f"The job in {folder} has ended with other weights than under torchrun.")
    return {
        "pause_seconds": recovery["snapshot"]["pauseSeconds"],
        "set_up_seconds": max(map(float, re.findall(r"ready at=([\d.]+);", run.log))) - killed_at,
        "first_step_seconds": min(ends.values()),
        "new_step_seconds": ends[KILL_STEP + 1],
        "training_peak_gigabytes": max(memory[:readings_before]),
        "recovery_peak_gigabytes": max(memory[readings_before:]),
    }


def format_section(result: Mapping[str, float]) -> str:
    """Return the measurements and the model that follows from them, as Markdown."""
    size = result["gigabytes"]
    load = result["first_step_seconds"] - result["set_up_seconds"] - result["step_seconds"]
    rows = [
        ("The pause for a snapshot", result["pause_seconds"], "s"),
        ("From the loss of the pod to the end of the new one's set-up", result["set_up_seconds"], "s"),
        ("Fetching, loading and checking the state", load, "s"),
        ("From the loss to the first new step, with two repeated ones", result["new_step_seconds"], "s"),
        ("Peak memory of both ranks under torchrun", result["torchrun_peak_gigabytes"], "GB"),
        ("Peak memory of both pods before the loss", result["training_peak_gigabytes"], "GB"),
        ("Peak memory of both pods after it", result["recovery_peak_gigabytes"], "GB"),
    ]
    table = "\n".join(f"| {name} | {value:.1f} {unit} | {value / size:.2f} {unit} |" for name, value, unit in rows)
    rate = load / (size / RANKS)
    peak = max(result["training_peak_gigabytes"], result["recovery_peak_gigabytes"])
    added = (peak - result["torchrun_peak_gigabytes"]) / size
    return f"""
One FSDP2 loop with {size:.1f} GB of state lost one of its two pods, and ended with torchrun's weights
([method](../benchmarks/snapshots/README.md#a-large-state)):

| | Measured | For each GB of the job's state |
|---|---|---|
{table}

So a pod with {POD_GIGABYTES} GB of sharded state needs {POD_GIGABYTES * added:.0f} GB more memory than under torchrun.
It loads in {POD_GIGABYTES * rate:.0f} s, at {rate:.1f} s for each of its own GB.
With the other parts, the first new step ends after **{OTHER_SECONDS + POD_GIGABYTES * rate:.0f} s**.

"""


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=float, default=GIGABYTES, help="the state; less than 4 is not recorded")
    layers = math.ceil(parser.parse_args().gigabytes * 1e9 / LAYER_BYTES)
    program = [str(word) for word in (SCRIPT, layers, WIDTH, STEPS)]
    with create_work_directory() as directory:
        digests, reference = run_torchrun(directory, program)
        result = {"gigabytes": layers * LAYER_BYTES / 1e9, **reference, **lose_pod(directory, program, digests)}
    print(section := format_section(result))
    if result["gigabytes"] < MIN_RECORDED_GIGABYTES:
        print("This was not a full run, so nothing was recorded.")
        return
    (RESULTS / "large_state.json").write_text(json.dumps(result, indent=1) + "\n")
    replace_block(PAGE, "recovery", section + format_version())


if __name__ == "__main__":
    main()
