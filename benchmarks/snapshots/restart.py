"""`snapshot_memory` and `lora_snapshot_bytes`: distilgpt2 with Trainer on two pods of one rank."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from huggingface_hub import snapshot_download

from benchmarks.scripts.results import TargetResult, create_work_directory, record_result
from benchmarks.targets import is_met
from tests.support.harness.local_run import LocalRun

Sample = dict[str, Any]
SCRIPT = Path(__file__).with_name("trainer_script.py")
TRIALS = 7
RANKS = 2
STEPS_BEFORE_KILL = 7
"""The first steps of a process are slower. The last three give the step time."""
MODEL_BYTES = 4 * 81_912_576
STATE_BYTES = 3 * MODEL_BYTES
"""The weights and the two moments of AdamW."""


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


def measure_peak(step: Mapping[int, StepEnd]) -> int:
    """Return the highest peak resident size among the processes that have made a step."""
    statuses = [Path(f"/proc/{end.pid}/status").read_text() for end in step.values()]
    return 1024 * max(int(status.partition("VmHWM:")[2].split()[0]) for status in statuses)


def _get_end(step: Mapping[int, StepEnd]) -> float:
    return max(end.at for end in step.values())


def kill_rank(run: LocalRun, trial: int, last_kill: float) -> Sample:
    """Kill the rank that `trial` selects, at its point of a step, and wait for the first new step."""
    steps = wait_for_steps(run, max(STEPS_BEFORE_KILL, len(read_steps(run, last_kill)) + 1), last_kill)
    step_seconds = median(_get_end(after) - _get_end(before) for before, after in pairwise(steps[-4:]))
    sample = {
        "rank": (trial + 1) % RANKS,
        "is_first_process": not last_kill,
        "step_seconds": step_seconds,
        "snapshot": run.status.get("recovery", {}).get("snapshot"),
        "file_bytes": measure_files(run),
        "peak_bytes": measure_peak(steps[-1]),
    }
    incarnation = run.status["incarnation"]
    victim = steps[-1][sample["rank"]]
    time.sleep(max(0, _get_end(steps[-1]) + step_seconds * (trial % TRIALS + 0.5) / TRIALS - time.monotonic()))
    killed_at = time.monotonic()
    os.kill(victim.pid, signal.SIGKILL)
    first = wait_for_steps(run, 1, killed_at)[0]
    done = int(re.findall(rf"step=(\d+) rank=\d+ pid={victim.pid} ", run.log)[-1])
    repeated = max(0, done + 1 - first[0].step)
    new = wait_for_steps(run, repeated + 1, killed_at)[repeated]
    run.wait_until(lambda: "recoverSeconds" in run.status["recovery"]["last"])
    recovery = run.status["recovery"]["last"]
    if recovery.get("method") != "Memory" or first[0].step == 1 or run.status["incarnation"] != incarnation + 1:
        raise SystemExit(f"The job in {run.job_dir} has not recovered from memory in one attempt: {recovery}")
    return sample | {
        "killed_at": killed_at,
        "source": recovery["source"],
        "repeated": repeated,
        "seconds": _get_end(first) - killed_at,
        "new_step_seconds": _get_end(new) - killed_at,
    }


def kill_ranks(folder: Path, trials: Sequence[int], *arguments: str) -> list[Sample]:
    """Run one job, and return one sample per kill."""
    samples: list[Sample] = []
    with start_job(folder, *arguments) as run:
        wait_for_snapshot(run)
        for trial in trials:
            samples.append(kill_rank(run, trial, samples[-1]["killed_at"] if samples else 0.0))
    print(*samples, sep="\n", flush=True)
    if any(sample["source"] != "memory" for sample in samples):
        raise SystemExit(f"The job in {folder} has restored something other than its snapshot.")
    return samples


def _compare(part: str, ratio: float, target: str, **details: Any) -> TargetResult:
    command = f"make bench NAME=snapshots OPTIONS={part}"
    return TargetResult(value=ratio, target=target, met=is_met(ratio, target), command=command, **details)


def _compute_median(samples: Sequence[Sample], key: str) -> float:
    return float(median(sample[key] for sample in samples))


def summarize_memory(samples: Sequence[Sample], control_peak: int) -> TargetResult:
    """Add the agent's files and the growth of the rank's peak over that of a job without snapshots."""
    files = max(sample["file_bytes"] for sample in samples)
    # A restored rank has mapped the files, so its peak would count them again.
    growth = _compute_median([sample for sample in samples if sample["is_first_process"]], "peak_bytes") - control_peak
    added = files + max(0, growth)
    return _compare(
        "restart", added / STATE_BYTES, "<= 1.1", n=len(samples),
        ours=f"{added / 1e6:.0f} MB", baseline=f"{STATE_BYTES / 1e6:.0f} MB (the state)",
        note=f"The agent holds up to {files / 1e6:.0f} MB, and the rank's peak changes by {growth / 1e6:+.0f} MB.",
    )  # fmt: skip


def _publish_size(name: str, result: TargetResult, *, is_full_run: bool) -> None:
    print(f"{name}: {result.value:.3f} (target {result.target}). {result.note}")
    if is_full_run:
        record_result(name, result)


def measure_restarts(count: int, *, is_full_run: bool) -> None:
    """Print the times of some restarts, and publish `snapshot_memory`."""
    with create_work_directory() as directory:
        with start_job(directory / "control", fromMemory=False) as run:
            control_peak = measure_peak(wait_for_steps(run, STEPS_BEFORE_KILL)[-1])
        samples = kill_ranks(directory / "snapshots", range(count))
    _publish_size("snapshot_memory", summarize_memory(samples, control_peak), is_full_run=is_full_run)


def measure_lora(*, is_full_run: bool) -> None:
    """Measure and publish `lora_snapshot_bytes`. One kill shows that the job can recover from so little."""
    with create_work_directory() as directory:
        (sample,) = kill_ranks(directory, [0], "--lora")
    size = sample["snapshot"]["bytes"]
    result = _compare(
        "lora", size / MODEL_BYTES, "<= 0.05", n=1,
        ours=f"{size / 1e6:.1f} MB", baseline=f"{MODEL_BYTES / 1e6:.0f} MB (the model)",
        note=f"PEFT's default adapters of rank 8. The agent holds {sample['file_bytes'] / 1e6:.1f} MB.",
    )  # fmt: skip
    _publish_size("lora_snapshot_bytes", result, is_full_run=is_full_run)
