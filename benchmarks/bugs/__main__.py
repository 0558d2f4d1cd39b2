"""Measures `bug_attempts`: how often a local job of two ranks starts a script that has a deterministic error."""

from __future__ import annotations

import argparse
import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path

from benchmarks.scripts.results import TargetResult, create_work_directory, record_result
from disttrain.local.directory import read_pods
from disttrain_contract import labels
from support.harness.local_run import ONE_POD, LocalRun

KINDS = (
    "AttributeError", "KeyError", "NameError", "TypeError", "IndexError", "ZeroDivisionError", "NotImplementedError",
    "shapes", "unpacking", "path",
)  # fmt: skip
AMBIGUOUS_KIND = "ValueError"
"""A faulty device can cause this one too, so the job tries a new pod. It is reported, but is no part of the target."""
PLACES = ("set-up", "step", "evaluation", "save")
MAX_STARTS = 2
PARALLEL_JOBS = 3


def run_job(folder: Path, kind: str, place: str) -> tuple[int, int]:
    """Return the number of starts and of workers that have got a new pod, once the job has failed with its mistake."""
    command = ["python", str(Path(__file__).with_name("script.py")), kind, place]
    size = ONE_POD  # It imports torch only once.
    if place == "save":  # The other worker finishes, and its pod ends.
        size = {"workers": 2}
    spec = {"recovery": {"resumeLoops": True}, **size}
    with LocalRun(folder / f"{kind}-{place}", command, snapshot_steps=None, **spec) as run:
        status = run.wait()["status"]
    last = status["recovery"].get("last", {})
    if status["state"] != "Failed" or last.get("rank") != 0 or "in reach" not in last.get("traceback", ""):
        raise RuntimeError(f"the job with {kind} in its {place} has not failed with that error:\n{run.log[-4000:]}")
    starts = status["incarnation"]
    new_pods = sum(pod["metadata"]["labels"][labels.INCARNATION] != "1" for pod in read_pods(run.job_dir))
    print(f"{kind:20} {place:11} {starts} starts, {new_pods} new pods", file=sys.stderr)
    return starts, new_pods


def main() -> None:
    """Run the jobs, and record the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all", action="store_true", help="Try each kind in all four places, instead of in one.")
    cases = list(zip(KINDS, itertools.cycle(PLACES)))
    if parser.parse_args().all:
        cases = list(itertools.product(KINDS, PLACES))
    # Each job prints its log on stdout.
    with create_work_directory() as folder, redirect_stdout(None), ThreadPoolExecutor(PARALLEL_JOBS) as pool:
        *counts, (other_starts, other_pods) = pool.map(
            lambda case: run_job(folder, *case), [*cases, (AMBIGUOUS_KIND, "step")]
        )
    starts, new_pods = zip(*counts, strict=True)
    result = TargetResult(
        value=max(starts),
        target=f"<= {MAX_STARTS}",
        met=max(starts) <= MAX_STARTS and not any(new_pods),
        ours=f"at most {max(starts)} starts and {sum(new_pods)} new pods in {len(cases)} jobs; {other_starts} starts "
        f"and {other_pods} new pod for a `ValueError` that a device could cause",
        baseline="none",
        n=len(cases),
        command="make bench NAME=bugs",
        note=f"Local jobs of two ranks run a DDP loop with resumeLoops, whose rank 0 fails. The kinds are "
        f"{', '.join(KINDS)}, and the places are {', '.join(PLACES)}. The ten kinds are among those that the planner "
        "recognizes as bugs. Any other error takes all stages of the escalation.",
    )
    record_result("bug_attempts", result)


if __name__ == "__main__":
    main()
