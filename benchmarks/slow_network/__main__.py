"""Measures the time in which each method reaches the held-out loss of plain DDP. Needs root, `ip` and `tc`."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict

from benchmarks.report import RESULTS
from benchmarks.slow_network.jobs import POWER_SGD, TORCHRUN, Job, Result, run_job
from benchmarks.slow_network.report import LINKS, publish

RESULT_FILE = RESULTS / "slow_network.json"
SEED = 7
"""The settings and the numbers of steps were chosen with smaller seeds."""
STEPS, LOSSY_STEPS = 400, 800
"""A lossy step achieves less, and the schedule of the learning rate needs the number of steps in advance."""
LOSSY_METHODS = ("topK,ratio=0.01", "modelAveraging,everySteps=20", "diLoCo,everySteps=20,outerLearningRate=0.3")


def list_jobs() -> list[Job]:
    """Return all jobs, in the order in which they run."""
    steps = {TORCHRUN: STEPS, POWER_SGD: LOSSY_STEPS, "bf16": STEPS} | dict.fromkeys(LOSSY_METHODS, LOSSY_STEPS)
    return [Job(method, count, SEED, megabits) for megabits in LINKS for method, count in steps.items()]


def main() -> None:
    """Run the jobs, and write the table and the figure."""
    parser = argparse.ArgumentParser(prog="make bench NAME=slow-network", description=__doc__)
    parser.add_argument("--resume", action="store_true", help="keep the recorded jobs, and run only the others")
    recorded = json.loads(RESULT_FILE.read_text()) if parser.parse_args().resume else []
    results = [Result(**each | {"job": Job(**each["job"])}) for each in recorded]
    for job in list_jobs():
        if all(result.job != job for result in results):
            results.append(result := run_job(job))
            print(f"{job}: seconds and loss {result.curve[-1]}, {result.step_seconds} s per step", flush=True)
            RESULT_FILE.write_text("[\n" + ",\n".join(json.dumps(asdict(each)) for each in results) + "\n]\n")
    publish(results)


if __name__ == "__main__":
    main()
