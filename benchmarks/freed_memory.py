"""What it costs that glibc gives the memory of a step back to the kernel, and what our agent's setting saves (`launch.MALLOC_ENV`).

    python -m benchmarks.freed_memory [--rounds 5]     prints a table, writes JSON; five minutes

One process on one thread trains the model of an example on its first batch, with torch alone: forward, backward, update. "glibc" is that
process with the allocator's defaults, "kept" the same with the setting. Fresh processes, in turns, in an order drawn anew in each
round, because where a process has its memory is a matter of luck. Page faults are those that needed no disk.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from disttrain_runtime.agent.launch import MALLOC_ENV

ROOT = Path(__file__).parents[1]
RESULT = ROOT / "benchmarks" / "results" / "freed_memory.json"
MODELS = ("digits.task:build", "language.task:build", "speech.task:build", "benchmarks.freed_memory:perceptron")
ARMS: dict[str, dict[str, str]] = {"glibc": {}, "kept": MALLOC_ENV}
WARM, STEPS = 10, 60


def perceptron() -> Any:
    """1.1 million parameters: the model of `benchmarks.strategies`."""
    from benchmarks.strategies.workload import wide

    return wide(WARM + STEPS)


def train(entrypoint: str) -> dict[str, float]:
    """In a process of its own: median seconds of a step, page faults of a step."""
    import torch
    from torch.utils.data import default_collate

    from disttrain_runtime.task import call_model
    from disttrain_runtime.trainer.entrypoint import build_task

    task = build_task(entrypoint, [])
    optimizer = task.optimizer(task.model.parameters())
    inputs, targets = (task.collate or default_collate)([task.train_data[i] for i in range(task.batch_size)])
    seconds: list[float] = []
    faults = 0
    for step in range(WARM + STEPS):
        if step == WARM:
            faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        began = time.perf_counter()
        optimizer.zero_grad(set_to_none=True)
        torch.autograd.backward(task.loss(call_model(task.model, inputs), targets))
        optimizer.step()
        seconds.append(time.perf_counter() - began)
    faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt - faults
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return {"seconds": statistics.median(seconds[WARM:]), "faults": faults / STEPS, "peak_megabytes": peak}


def turns(rounds: int) -> Iterator[tuple[str, str, dict[str, float]]]:
    """(model, arm, what was measured)"""
    rng = random.Random(0)
    paths = os.pathsep.join(str(ROOT / part) for part in ("", "operator", "trainer_image", "examples"))
    plain = {name: value for name, value in os.environ.items() if not name.startswith("MALLOC_")}
    for _ in range(rounds):
        for model, arm in rng.sample([(m, a) for m in MODELS for a in ARMS], len(MODELS) * len(ARMS)):
            done = subprocess.run(
                [sys.executable, "-m", "benchmarks.freed_memory", "--train", model],
                env=plain | ARMS[arm] | {"OMP_NUM_THREADS": "1", "PYTHONPATH": paths}, check=True, capture_output=True, text=True,
            )  # fmt: skip
            yield model, arm, json.loads(done.stdout.splitlines()[-1])


def main() -> None:
    """Measure, print, write."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--train", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.train:
        print(json.dumps(train(options.train)))
        return
    found: dict[str, dict[str, list[dict[str, float]]]] = {m: {a: [] for a in ARMS} for m in MODELS}
    load = os.getloadavg()[0]
    for model, arm, one in turns(options.rounds):
        found[model][arm].append(one)
    for model, arms in found.items():
        said = []
        for arm, several in arms.items():
            milliseconds = sorted(1000 * one["seconds"] for one in several)
            said.append(
                f"{arm} {statistics.median(milliseconds):.1f} ms ({milliseconds[0]:.1f} to {milliseconds[-1]:.1f}), "
                f"{statistics.median(one['faults'] for one in several):.0f} page faults, "
                f"peak {statistics.median(one['peak_megabytes'] for one in several):.0f} MB"
            )
        print(f"{model:38} {'; '.join(said)}")
    about = {
        "rounds": options.rounds,
        "steps": STEPS,
        "cores": os.cpu_count(),
        "load": round(load, 1),
        "setting": MALLOC_ENV,
    }
    RESULT.write_text(json.dumps({"about": about, "models": found}, indent=1) + "\n")


if __name__ == "__main__":
    main()
