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
    "goodput": Benchmark("goodput", "Useful steps with and without kills, against tuned torchrun and torchft"),
    "whole-job": Benchmark("overhead.whole_job", "A job without faults from launch to exit, against torchrun"),
    "checkpoint-cost": Benchmark("overhead.checkpoint_cost", "The time that a checkpoint adds, against async_save"),
    "faults": Benchmark("faults", "Healing of 13 faults, and false actions without any", nodes=3, image="trainer"),
    "rivals": Benchmark(
        "faults.compare", "The cost of those faults, against JobSet and NVRx", nodes=3, image="trainer"
    ),
    "evidence": Benchmark(
        "faults.evidence", "The cost of losing a job's only node, against JobSet", nodes=3, image="trainer"
    ),
    "fix": Benchmark("faults.fix", "From a corrected script to its first step, against JobSet", 2, "trainer"),
    "spot": Benchmark("spot", "Weights and time of a script whose nodes come and go", nodes=3),
    "bugs": Benchmark("bugs", "Starts and new pods that ten kinds of bug in a script cost"),
    "diagnosis": Benchmark("diagnosis", "Wrong blames and unhealed jobs in 2,000 simulated histories"),
    "mutants": Benchmark("mutants", "Random mutants of the planner that its unit tests notice"),
    "slow-network": Benchmark("slow_network", "Time to the same loss with each method for scripts (needs root)"),
    "input-wait": Benchmark("input_wait", "Wrong and missing warnings about slow data loading"),
    "data-position": Benchmark("data_position", "Loaded batches of a recovery late in an epoch"),
    "snapshots": Benchmark("snapshots", "Step time and size of snapshots"),
    "python-state": Benchmark("snapshots.python_state", "A snapshot of a million small dicts, against pickle"),
    "protect": Benchmark("protect", "Recovery of four libraries with `protect`, and its cost for a step"),
    "torn-snapshots": Benchmark("snapshots.torn", "Snapshots that a write during their copy has made wrong"),
    "stale-snapshots": Benchmark("snapshots.stale", "Snapshots that an outdated plan has made wrong"),
    "lost-snapshots": Benchmark("snapshots.lost", "Complete snapshots that random stops, kills and lost pods destroy"),
    "large-state": Benchmark("snapshots.large", "Time and memory per GB of a job that loses a pod (needs 24 GiB)"),
    "no-harm": Benchmark("no_harm", "Results and files of fixed and generated scripts, against torchrun"),
    "first-try": Benchmark("compatibility.first_try", "A kill and a stop of public programs that have never run here"),
    "storm": Benchmark("recovery.storm", "Identical weights after random faults", nodes=3),
    "operations": Benchmark("operations", "Each command, SDK call and dashboard view, against the usual tool"),
    "transfers": Benchmark("transfers", "Uploads and downloads, against kubectl cp", nodes=2),
    "partition": Benchmark("recovery.partition", "Fencing of a partitioned node", nodes=2),
    "input-fetch": Benchmark("services.input_time", "The fetch of an input for four pods, against rclone in each"),
    "bucket-restore": Benchmark("services.restore_time", "A restore from a bucket, against one connection and rclone"),
    "services": Benchmark("services.lost_jobs", "Jobs that passing errors of a bucket and its tokens cost"),
    "rounding": Benchmark("recovery.rounding", "By how much the losses of two correct runs differ"),
    "corruption": Benchmark("checkpoint.corruption", "Rejection of 100,000 damaged checkpoints"),
    "optimizers": Benchmark("optimizers", "Exact copies of several hundred optimizers"),
    "detection": Benchmark("detection", "Wrong recoveries that RecoveryExact misses, and its false alarms"),
    "gpu": Benchmark("gpu", "The rate of a snapshot's copy from a GPU, or its bytes on the simulated one"),
    "device-waits": Benchmark("scripts.device_waits", "Added waits for the simulated GPU"),
    "splits": Benchmark("splits", "Weights of 200 generated tasks under every parallel plan, against a plain loop"),
    "scale": Benchmark("scale", "1,000 jobs, against JobSet (needs the tools of `make cluster-up`)"),
    "examples": Benchmark("examples", "Learning curves of the examples (needs root)"),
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
