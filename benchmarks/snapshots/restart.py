"""`restart_pause`, `snapshot_memory` and `lora_snapshot_bytes`: distilgpt2 with Trainer on two pods of one rank."""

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
from typing import Any

from huggingface_hub import snapshot_download

from benchmarks.checkout import build_environment, check_out
from benchmarks.report import Report
from benchmarks.scripts.loop_recovery import StepEnd
from benchmarks.scripts.results import TargetResult, create_work_directory, publish, record_result
from benchmarks.snapshots.price import Costs, describe_break_even
from benchmarks.targets import is_met
from dev.access import REPOSITORY
from tests.support.harness.local_run import LocalRun

Sample = dict[str, Any]
SCRIPT = Path(__file__).with_name("trainer_script.py")
OURS = "disttrain"
BASELINE = "123cfcef"
"""Version 0.3.0."""
TRIALS = 7
RANKS = 2
STEPS_BEFORE_KILL = 7
"""The next spare starts during the first steps of a process. The last three give the step time."""
MODEL_BYTES = 4 * 81_912_576
STATE_BYTES = 3 * MODEL_BYTES
"""The weights and the two moments of AdamW."""
OLD_SLOWDOWNS = (0.03, 0.09)
"""Further cases for the estimate. The second is that of `script_throughput` with 0.3.0."""


def download_model() -> str:
    """Return the folder of pretrained distilgpt2."""
    return snapshot_download("distilbert/distilgpt2", allow_patterns=["config.json", "model.safetensors"])


@contextmanager
def start_job(folder: Path, *arguments: str, checkout: Path = REPOSITORY, **recovery: Any) -> Iterator[LocalRun]:
    """Download the model and start the script with the default settings, except for a failure budget that lasts."""
    model = download_model()
    with redirect_stdout(None), LocalRun(
        folder, ["python", str(SCRIPT), model, *arguments], workers=RANKS, checkpoint={"volume": {"size": "10Gi"}},
        env={"PYTHONPATH": build_environment(checkout)["PYTHONPATH"]},
        recovery={"budget": {"failures": 1000}, "snapshotEverySteps": None, **recovery},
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


def kill_ranks(folder: Path, checkout: Path, trials: Sequence[int], *arguments: str) -> list[Sample]:
    """Run one job, and return one sample per kill."""
    samples: list[Sample] = []
    with start_job(folder, *arguments, checkout=checkout) as run:
        if checkout == REPOSITORY:
            wait_for_snapshot(run)
        for trial in trials:
            samples.append(kill_rank(run, trial, samples[-1]["killed_at"] if samples else 0.0))
    print(*samples, sep="\n", flush=True)
    if checkout == REPOSITORY and any(sample["source"] != "memory" for sample in samples):
        raise SystemExit(f"The job in {folder} has restored something other than its snapshot.")
    return samples


def _compare(part: str, ratio: float, target: str, **details: Any) -> TargetResult:
    command = f"make bench NAME=snapshots OPTIONS={part}"
    return TargetResult(value=ratio, target=target, met=is_met(ratio, target), command=command, **details)


def _compute_median(samples: Sequence[Sample], key: str) -> float:
    return float(median(sample[key] for sample in samples))


def describe_price(ours: Sequence[Sample], old: Sequence[Sample]) -> str:
    """Return the time to the first new step, and the failure rates above which the baseline was faster."""
    snapshots = [sample["snapshot"] for sample in ours if sample["snapshot"]]
    costs = Costs(
        step=_compute_median(ours, "step_seconds"),
        snapshot=_compute_median(snapshots, "pauseSeconds"),
        restart=_compute_median(ours, "seconds"),
        old_restart=_compute_median(old, "new_step_seconds"),
    )
    reported = _compute_median(snapshots, "everySeconds")
    interval = costs.compute_interval()
    slowdown = _compute_median(old, "step_seconds") / costs.step - 1
    others = [f"{describe_break_even(costs.find_break_even(each))} at {100 * each:+.0f} %" for each in OLD_SLOWDOWNS]
    return (
        f"The first new step ended after {_compute_median(ours, 'new_step_seconds'):.1f} s, with "
        f"{_compute_median(ours, 'repeated'):.0f} repeated steps ({costs.old_restart:.1f} s with 0.3.0). "
        f"A snapshot takes {costs.snapshot:.2f} s. For a kill at a random time, expect "
        f"{costs.estimate_new_step(interval):.0f} s at the interval of {interval:.0f} s for rare failures, and "
        f"{costs.estimate_new_step(reported):.0f} s at the {reported:.0f} s that these jobs chose. "
        f"The steps of 0.3.0 took {100 * slowdown:+.1f} % here, so it was faster "
        f"{describe_break_even(costs.find_break_even(slowdown))} ({', '.join(others)})."
    )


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


def compare_restarts(count: int, *, is_full_run: bool) -> None:
    """Measure and publish `restart_pause` and `snapshot_memory`."""
    trials = range(count)
    samples: dict[str, list[Sample]] = {OURS: [], BASELINE: []}
    with create_work_directory() as directory, check_out(BASELINE) as old:
        with start_job(directory / "control", fromMemory=False) as run:
            control_peak = measure_peak(wait_for_steps(run, STEPS_BEFORE_KILL)[-1])
        turns = [(OURS, trials[::2]), (BASELINE, trials[::2]), (BASELINE, trials[1::2]), (OURS, trials[1::2])]
        for turn, (arm, part) in enumerate(turns):
            if part:
                samples[arm] += kill_ranks(directory / str(turn), REPOSITORY if arm == OURS else old, part)
    groups = {arm: [sample["seconds"] for sample in samples[arm]] for arm in samples}
    ours, baseline = median(groups[OURS]), median(groups[BASELINE])
    result = _compare(
        "restart", ours / baseline, "<= 0.7", ours=f"{ours:.2f} s", baseline=f"{baseline:.2f} s ({BASELINE})", n=count,
        note=describe_price(samples[OURS], samples[BASELINE]),
    )  # fmt: skip
    keys = ("seconds", "new_step_seconds", "repeated", "step_seconds")
    rows = [[arm, *(f"{_compute_median(samples[arm], key):.2f}" for key in keys)] for arm in samples]
    columns = ("system", "first step p50", "first new step p50", "repeated steps p50", "step time")
    report = Report(columns=columns, rows=rows, groups=groups, label="seconds to the end of the first step")
    publish("restart_pause", samples, report, result, is_full_run=is_full_run)
    _publish_size("snapshot_memory", summarize_memory(samples[OURS], control_peak), is_full_run=is_full_run)


def measure_lora(*, is_full_run: bool) -> None:
    """Measure and publish `lora_snapshot_bytes`. One kill shows that the job can recover from so little."""
    with create_work_directory() as directory:
        (sample,) = kill_ranks(directory, REPOSITORY, [0], "--lora")
    size = sample["snapshot"]["bytes"]
    result = _compare(
        "lora", size / MODEL_BYTES, "<= 0.05", n=1,
        ours=f"{size / 1e6:.1f} MB", baseline=f"{MODEL_BYTES / 1e6:.0f} MB (the model)",
        note=f"PEFT's default adapters of rank 8. The agent holds {sample['file_bytes'] / 1e6:.1f} MB.",
    )  # fmt: skip
    _publish_size("lora_snapshot_bytes", result, is_full_run=is_full_run)
