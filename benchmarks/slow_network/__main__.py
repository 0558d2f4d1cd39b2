"""Measures the time in which each method reaches the held-out loss of plain DDP. Needs root, `ip` and `tc`."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict, replace

from huggingface_hub import snapshot_download

from benchmarks.report import RESULTS
from benchmarks.slow_network.jobs import POWER_SGD, TORCH_HOOK, TORCHRUN, Job, Result, run_job
from benchmarks.slow_network.report import publish

RESULT_FILE = RESULTS / "slow_network.json"
SEEDS = (7, 8, 9)
"""The settings and the numbers of steps were chosen with the smaller seeds."""
STEPS, LOSSY_STEPS = 400, 800
"""A lossy step achieves less, and the schedule of the learning rate needs the number of steps in advance."""
LOSSY_METHODS = ("topK,ratio=0.01", "modelAveraging,everySteps=20", "diLoCo,everySteps=20,outerLearningRate=0.3")
PRETRAINED = "distilbert/distilgpt2"


def list_jobs() -> list[Job]:
    """Return all jobs, in the order in which they run."""
    jobs = []
    for seed in SEEDS:
        trial = [Job(TORCHRUN, STEPS, seed, 100), *(Job(m, LOSSY_STEPS, seed, 100) for m in (POWER_SGD, TORCH_HOOK))]
        jobs += trial if seed % 2 else trial[::-1]
    others = [Job("bf16", STEPS, SEEDS[0], 100), *(Job(method, LOSSY_STEPS, SEEDS[0], 100) for method in LOSSY_METHODS)]
    each_method = jobs[:2] + others
    unlimited = [replace(job, megabits=0) for job in each_method]
    pretrained = [replace(job, steps=20, megabits=1000, pretrained=PRETRAINED) for job in each_method]
    return jobs + others + unlimited + pretrained


def main() -> None:
    """Run the jobs, and write the targets, the tables and the figure."""
    parser = argparse.ArgumentParser(prog="make bench NAME=slow-network", description=__doc__)
    parser.add_argument("--resume", action="store_true", help="keep the recorded jobs, and run only the others")
    recorded = json.loads(RESULT_FILE.read_text()) if parser.parse_args().resume else []
    results = [Result(**each | {"job": Job(**each["job"])}) for each in recorded]
    snapshot_download(PRETRAINED, allow_patterns=["config.json", "tokenizer*.json", "model.safetensors"])
    for job in list_jobs():
        if all(result.job != job for result in results):
            results.append(result := run_job(job))
            print(f"{job}: seconds and loss {result.curve[-1]}, {result.step_seconds} s per step", flush=True)
            RESULT_FILE.write_text("[\n" + ",\n".join(json.dumps(asdict(each)) for each in results) + "\n]\n")
    publish(results)


if __name__ == "__main__":
    main()
