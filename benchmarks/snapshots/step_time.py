"""`loop_step_time`: the mean step of a loop without faults, including its snapshots, against torchrun."""

from __future__ import annotations

import argparse
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import redirect_stdout
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.scripts.systems import BASELINE, OURS, estimate_ratio, order_pair
from disttrain_runtime.agent.launching.launch import MALLOC_ENV
from support.harness.local_run import LocalRun, build_environment

Sample = dict[str, Any]
SCRIPT = Path(__file__).with_name("loop_script.py")
PAIRS = 5
STEPS = 500
WARM_UP_STEPS = 20
_ENV = {**MALLOC_ENV, "THP_MEM_ALLOC_ENABLE": "1", "GLOO_SOCKET_IFNAME": "lo"}
"""The agent tunes the allocator of its ranks, so torchrun gets the same settings."""
_TIMEOUT_SECONDS = 900
_POLL_SECONDS = 0.5


def _run_job(folder: Path, options: Sequence[str], program: Sequence[str]) -> Sample:
    """Run the program with the default settings, and return the last snapshot that the status has shown."""
    snapshot = {}
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    cli = [*options, "--", "python", *program]
    with redirect_stdout(None), LocalRun(folder, env=_ENV, cli=cli, snapshot_steps=None) as run:
        while run.exit_code is None and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
            snapshot = run.status.get("recovery", {}).get("snapshot") or snapshot
        if run.exit_code != 0 or run.status["incarnation"] != 1 or not snapshot:
            raise SystemExit(f"The job has failed, has restarted or has taken no snapshot:\n{run.log[-3000:]}")
    return snapshot


def measure(arm: str, folder: Path, steps: int, ranks: int) -> Sample:
    """Run the loop once."""
    folder.mkdir()
    shutil.copy(SCRIPT, folder)
    log = folder / "steps.txt"
    program = [SCRIPT.name, str(steps), str(log)]
    sample: Sample = {"arm": arm, "ranks": ranks}
    if arm == OURS:
        sample["snapshot"] = _run_job(folder, [f"--workers={ranks}", "--resume-loops"], program)
    else:
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}", *program]
        # A rank sometimes aborts while its interpreter shuts down, so the log decides whether the run counts.
        subprocess.run(command, cwd=folder, env=build_environment(_ENV), timeout=_TIMEOUT_SECONDS, check=False)
    *ends, digest = log.read_text().split()
    if len(ends) != steps:
        raise SystemExit(f"{arm} has made {len(ends)} of {steps} steps in {folder}")
    times = [1e3 * (after - before) for before, after in pairwise(map(float, ends[WARM_UP_STEPS - 1 :]))]
    return sample | {"mean_ms": statistics.mean(times), "median_ms": statistics.median(times), "digest": digest}


def _run_pairs(pairs: int, steps: int, ranks: int) -> list[Sample]:
    samples = []
    with create_work_directory() as directory:
        for pair in range(pairs):
            for arm in order_pair(pair):
                samples.append(measure(arm, directory / f"{arm}-{pair}", steps, ranks))
                print(f"pair {pair}: {samples[-1]}", flush=True)
                if samples[-1]["digest"] != samples[0]["digest"]:
                    raise SystemExit(f"The runs in {directory} have ended with different weights or losses.")
    return samples


def _compare_means(samples: Sequence[Sample]) -> tuple[dict[str, list[float]], float]:
    """Return the mean steps of each system, and the median of the pairs' ratios."""
    groups = {arm: [sample["mean_ms"] for sample in samples if sample["arm"] == arm] for arm in (OURS, BASELINE)}
    return groups, statistics.median(a / b for a, b in zip(groups[OURS], groups[BASELINE], strict=True))


def compare_steps(pairs: int, steps: int) -> None:
    """Measure and publish the result of one rank, which leaves a core to the agent. The note has that of two."""
    single, double = (_run_pairs(pairs, steps, ranks) for ranks in (1, 2))
    (groups, ratio), (busy_groups, busy_ratio) = _compare_means(single), _compare_means(double)
    busy = " against ".join(f"{statistics.median(means):.1f} ms" for means in busy_groups.values())
    samples, is_full_run = single + double, (pairs, steps) == (PAIRS, STEPS)
    mean, low, high = estimate_ratio(groups[OURS], groups[BASELINE])
    result = TargetResult(
        value=ratio,
        ours=f"{statistics.median(groups[OURS]):.1f} ms",
        baseline=f"{statistics.median(groups[BASELINE]):.1f} ms (torchrun)",
        n=pairs,
        note=f"Geometric mean {mean:.3f}, 95 % interval {low:.3f} to {high:.3f}. "
        f"Two ranks have {busy_ratio:.3f} ({busy}).",
        command="make bench NAME=step-time",
    )
    rows = [[arm, *(f"{f(means):.1f}" for f in (statistics.median, min, max))] for arm, means in groups.items()]
    columns = ("system", "mean step p50 (ms)", "fastest run", "slowest run")
    report = Report(columns=columns, rows=rows, groups=groups, label="mean step in milliseconds")
    publish("loop_step_time", samples, report, result, is_full_run=is_full_run)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Only a run with the default sizes is recorded.")
    parser.add_argument("--pairs", type=int, default=PAIRS, help="pairs of runs")
    parser.add_argument("--steps", type=int, default=STEPS, help="steps of the loop")
    options = parser.parse_args()
    compare_steps(options.pairs, options.steps)


if __name__ == "__main__":
    main()
