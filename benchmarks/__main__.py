"""Runs one benchmark by name, or lists them: `make bench NAME=storm OPTIONS='--seconds 60'`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.checkout import build_environment
from dev.access import REPOSITORY


@dataclass(frozen=True)
class Benchmark:
    """A benchmark. `command` is its module below `benchmarks`, followed by its fixed arguments."""

    command: str
    summary: str
    nodes: int = 0
    """The size of the local cluster that it needs."""
    image: str = "stock"
    """The image of its jobs on that cluster."""


BENCHMARKS = {
    "faults": Benchmark("faults", "Healing of 13 faults, and false actions without any", nodes=3, image="trainer"),
    "rivals": Benchmark(
        "faults.compare", "The cost of those faults, against JobSet and NVRx", nodes=3, image="trainer"
    ),
    "no-harm": Benchmark("no_harm", "Results and files of fixed and generated scripts, against torchrun"),
    "first-try": Benchmark("compatibility.first_try", "A kill and a stop of public programs that have never run here"),
    "gpu": Benchmark("gpu", "Snapshots, kills and steps on one GPU, or a snapshot's bytes on the simulated one"),
    "device-waits": Benchmark("scripts.device_waits", "Added waits for the simulated GPU"),
    "step-time": Benchmark("snapshots.step_time", "A very short step without faults, against torchrun"),
    "goodput": Benchmark("goodput", "Useful steps with kills, against tuned torchrun and torchft"),
    "python-state": Benchmark("snapshots.python_state", "A snapshot of a million small dicts, against pickle"),
    "large-state": Benchmark("snapshots.large", "Time and memory per GB of a job that loses a pod (needs 24 GiB)"),
    "slow-network": Benchmark("slow_network", "Time to the same loss with each method for scripts (needs root)"),
    "scale": Benchmark("scale", "1,000 jobs, against JobSet (needs the tools of `make cluster-up`)"),
    "examples": Benchmark("examples", "Learning curves of the examples (needs root)"),
    "storm": Benchmark("recovery.storm", "Identical weights after random faults", nodes=3),
    "partition": Benchmark("recovery.partition", "Fencing of a partitioned node", nodes=2),
    "optimizers": Benchmark("optimizers", "Exact copies of several hundred optimizers"),
    "mutants": Benchmark("mutants", "Random mutants of the planner that its unit tests notice"),
}


def main(arguments: Sequence[str]) -> None:
    """Start the cluster if the benchmark needs it, and replace this process with the benchmark."""
    if not arguments:
        print("Run one of these with `make bench NAME=…`. OPTIONS=--help lists its options.")
        for name, benchmark in BENCHMARKS.items():
            print(f"  {name:20} {benchmark.summary}")
        return
    name, *options = arguments
    name = name.replace("_", "-")  # As in the IDs of the targets.
    if name not in BENCHMARKS:
        raise SystemExit(f"There is no benchmark named {name!r}. `make bench` lists the names.")
    benchmark = BENCHMARKS[name]
    if benchmark.nodes and "--help" not in options:
        subprocess.run([sys.executable, "-m", "dev.cluster", "image-build", benchmark.image], check=True)
        subprocess.run(["make", "--no-print-directory", "install", f"NODES={benchmark.nodes}"], check=True)
    command = [sys.executable, "-m", *f"benchmarks.{benchmark.command}".split(), *options]
    os.execve(sys.executable, command, build_environment(REPOSITORY))


if __name__ == "__main__":
    main(sys.argv[1:])
