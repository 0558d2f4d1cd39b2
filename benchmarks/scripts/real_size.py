"""`restart_recovery`: from SIGKILL to the end of the first new step, with 1 GB of state on two CPU ranks.

This checkout and an older commit, which recovered in process, take turns. The kills are spread evenly over the duration
of a step. `old_version_recovery` is the same with transformers 5.6, where that commit restarted from the volume.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from huggingface_hub import snapshot_download

from benchmarks.checkout import build_environment, check_out
from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.targets import is_met
from dev.access import REPOSITORY
from dev.overlays import ensure_overlay
from tests.support.harness.local_run import LocalRun

Sample = dict[str, Any]
SCRIPT = Path(__file__).with_name("real_size_script.py")
OURS = "disttrain"
BASELINE = "6f03d2dd"
TARGETS = {"": ("restart_recovery", "<= 1.0"), "transformers-5.6": ("old_version_recovery", "<= 0.35")}
"""The name and the target for each overlay."""
TRIALS = 7
STEPS_BETWEEN_KILLS = 6
"""The next spare starts during the first of these steps. The last three give the step time."""


def start_job(folder: Path, script: Path, environment: Mapping[str, str], **spec: Any) -> LocalRun:
    """Download the model and start the script with the default settings, except for a failure budget that lasts."""
    model = snapshot_download("distilbert/distilgpt2", allow_patterns=["config.json", "model.safetensors"])
    return LocalRun(
        folder, ["python", str(script), model], env=environment, checkpoint={"volume": {"size": "10Gi"}},
        recovery={"budget": {"failures": 1000}}, **spec,
    )  # fmt: skip


def wait_for_step(run: LocalRun, step: int) -> tuple[float, list[int]]:
    """Return the monotonic time at which both ranks had last ended a step, and their PIDs."""
    lines = [run.wait_for_log(rf"(?s)\A.*step={step} rank={rank} pid=(\d+) at=([\d.]+);") for rank in range(2)]
    return max(float(line[2]) for line in lines), [int(line[1]) for line in lines]


def measure(checkout: Path, overlay: str, folder: Path, trials: Sequence[int]) -> Iterator[Sample]:
    """Run one job, kill ranks 1 and 0 in rotation, and yield one sample per kill."""
    paths = [*([str(ensure_overlay(overlay))] if overlay else []), build_environment(checkout)["PYTHONPATH"]]
    with start_job(folder, SCRIPT, {"PYTHONPATH": os.pathsep.join(paths)}, workers=2) as run:
        step = 1
        for trial in trials:
            step += STEPS_BETWEEN_KILLS
            rank = (trial + 1) % 2
            _, pids = wait_for_step(run, step)
            ends = [wait_for_step(run, earlier)[0] for earlier in range(step - 3, step + 1)]
            step_seconds = statistics.median(after - before for before, after in pairwise(ends))
            time.sleep(max(0, ends[-1] + step_seconds * (trial % TRIALS + 0.5) / TRIALS - time.monotonic()))
            killed_at = time.monotonic()
            os.kill(pids[rank], signal.SIGKILL)
            # The survivor may still complete the current step, so the new step is the first of the killed rank.
            last = step
            step = int(
                run.wait_for_log(
                    rf"(?s)step={last} rank={rank} pid={pids[rank]} .*?step=(\d+) rank={rank} pid=(?!{pids[rank]} )"
                )[1]
            )
            lost = max(0, last + 1 - step)
            step += lost
            seconds = wait_for_step(run, step)[0] - killed_at
            yield {"rank": rank, "step_seconds": step_seconds, "seconds": seconds, "lost": lost}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=TRIALS, help=f"kills per commit; only {TRIALS} is recorded")
    parser.add_argument("--overlay", choices=TARGETS, default="", help="another version of transformers")
    options = parser.parse_args()
    trials = range(options.trials)
    target_name, target = TARGETS[options.overlay]
    samples: dict[str, list[Sample]] = {OURS: [], BASELINE: []}
    with create_work_directory() as directory, check_out(BASELINE) as old:
        turns = [(OURS, trials[:4]), (BASELINE, trials[:4]), (BASELINE, trials[4:]), (OURS, trials[4:])]
        for turn, (name, part) in enumerate(turns):
            if part:
                samples[name] += measure(
                    REPOSITORY if name == OURS else old, options.overlay, directory / str(turn), part
                )
    groups = {name: [sample["seconds"] for sample in samples[name]] for name in samples}
    medians = {name: statistics.median(groups[name]) for name in samples}
    steps = {name: statistics.median(sample["step_seconds"] for sample in samples[name]) for name in samples}
    ratio = medians[OURS] / medians[BASELINE]
    lost = sum(sample["lost"] for sample in samples[OURS])
    result = TargetResult(
        value=ratio,
        target=target,
        met=is_met(ratio, target) and not lost,
        ours=f"{medians[OURS]:.2f} s",
        baseline=f"{medians[BASELINE]:.2f} s ({BASELINE})",
        n=len(trials),
        note=f"Steps lost: {lost}. A step takes {steps[OURS]:.2f} s, and {steps[BASELINE]:.2f} s in the baseline.",
        command=f"make bench NAME={target_name.replace('_', '-')}",
    )
    rows = [[name, *(f"{value:.2f}" for value in (medians[name], max(groups[name]), steps[name]))] for name in samples]
    columns = ("system", "recovery p50", "worst", "step time")
    report = Report(columns=columns, rows=rows, groups=groups, label="seconds to the end of the first new step")
    publish(target_name, samples, report, result, is_full_run=len(trials) == TRIALS)


if __name__ == "__main__":
    main()
