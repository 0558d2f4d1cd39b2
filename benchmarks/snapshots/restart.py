"""`lora_snapshot_bytes`: distilgpt2 with Trainer on two pods of one rank."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from pathlib import Path
from typing import Any, NamedTuple

from huggingface_hub import snapshot_download

from benchmarks.scripts.results import TargetResult, create_work_directory, record_result
from benchmarks.targets import is_met
from support.harness.local_run import LocalRun

Sample = dict[str, Any]
SCRIPT = Path(__file__).with_name("trainer_script.py")
RANKS = 2
STEPS_BEFORE_KILL = 7
MODEL_BYTES = 4 * 81_912_576


class StepEnd(NamedTuple):
    """A line of the script's log. `at` is in monotonic seconds."""

    step: int
    rank: int
    pid: int
    at: float


def download_model() -> str:
    """Return the folder of pretrained distilgpt2."""
    return snapshot_download("distilbert/distilgpt2", allow_patterns=["config.json", "model.safetensors"])


@contextmanager
def start_job(folder: Path, *arguments: str, **recovery: Any) -> Iterator[LocalRun]:
    """Download the model and start the script with the default settings, except for a failure budget that lasts."""
    model = download_model()
    with redirect_stdout(None), LocalRun(
        folder, ["python", str(SCRIPT), model, *arguments], workers=RANKS, checkpoint={"volume": {"size": "10Gi"}},
        recovery={"budget": {"failures": 1000}, **recovery}, snapshot_steps=None,
    ) as run:  # fmt: skip
        yield run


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


def wait_for_steps(run: LocalRun, count: int, after: float = 0.0) -> list[dict[int, StepEnd]]:
    """Return `read_steps` once it has that many."""
    run.wait_until(lambda: len(read_steps(run, after)) >= count)
    return read_steps(run, after)


def wait_for_snapshot(run: LocalRun) -> Sample:
    """Return the snapshot that the status shows."""
    return dict(run.wait_until(lambda: run.status.get("recovery", {}).get("snapshot")))


def measure_files(run: LocalRun) -> int:
    """Return the bytes in the in-memory files of the agent that has the most."""
    sizes = [0] * RANKS
    for worker in range(RANKS):
        for link in Path(f"/proc/{run.find_agent(worker)}/fd").iterdir():
            with suppress(FileNotFoundError):
                if str(link.readlink()).startswith("/memfd:"):
                    sizes[worker] += link.stat().st_blocks * 512
    return max(sizes)


def measure_lora() -> None:
    """Measure and record `lora_snapshot_bytes`. One kill shows that the job can recover from so little."""
    with create_work_directory() as directory, start_job(directory, "--lora") as run:
        victim = wait_for_steps(run, STEPS_BEFORE_KILL)[-1][1]
        size, file_bytes = wait_for_snapshot(run)["bytes"], measure_files(run)
        os.kill(victim.pid, signal.SIGKILL)
        run.wait_until(lambda: "recoverSeconds" in run.status["recovery"].get("last", {}))
        if (run.status["recovery"]["last"]["source"], run.status["incarnation"]) != ("memory", 2):
            raise SystemExit(f"The job in {directory} has not recovered from memory in one attempt.")
    ratio, target = size / MODEL_BYTES, "<= 0.05"
    result = TargetResult(
        value=ratio, target=target, met=is_met(ratio, target), n=1, command="make bench NAME=snapshots OPTIONS=lora",
        ours=f"{size / 1e6:.1f} MB", baseline=f"{MODEL_BYTES / 1e6:.0f} MB (the model)",
        note=f"PEFT's default adapters of rank 8. The agent holds {file_bytes / 1e6:.1f} MB.",
    )  # fmt: skip
    print(f"lora_snapshot_bytes: {ratio:.3f} (target {target}). {result.note}")
    record_result("lora_snapshot_bytes", result)
