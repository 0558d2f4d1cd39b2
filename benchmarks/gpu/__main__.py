"""The `gpu_*` targets on a machine with a GPU, and otherwise `snapshot_host_share` on the simulated one."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import replace
from statistics import median
from typing import Any

from benchmarks.gpu.training import COMMAND, SECONDS, measure_training
from benchmarks.scripts.results import TargetResult, announce_result
from benchmarks.targets import is_met
from disttrain.local.environment import list_gpus
from support.gpu.simulator import build_simulator_environment
from support.harness.local_run import build_environment

HOST_TARGET = "<= 0.01"
COPY_TARGET = ">= 0.8"


def summarize_bytes(counts: Mapping[str, Any]) -> TargetResult:
    """Return the share of the bytes of one snapshot and one restore that pass through the CPU."""
    snapshot, restore = (counts[name] / counts["bytes"] for name in ("snapshot", "restore"))
    value = (snapshot + restore) / 2
    return TargetResult(
        value=value,
        target=HOST_TARGET,
        met=is_met(value, HOST_TARGET),
        ours=f"{snapshot:.2%} of a snapshot, and {restore:.0%} of a restore",
        baseline=f"{counts['bytes'] / 2**20:.0f} MiB on the simulated GPU",
        n=1,
        note="It counts each transfer whose host memory is not the registered file, including digests and samples.",
        command=COMMAND,
    )


def summarize_seconds(times: Mapping[str, Any]) -> TargetResult:
    """Return the rate of a snapshot's copy as a share of the rate of one plain copy."""
    ours, plain = (times["bytes"] / median(times[name]) / 1e9 for name in ("ours", "plain"))
    return TargetResult(
        value=ours / plain,
        target=COPY_TARGET,
        met=is_met(ours / plain, COPY_TARGET),
        ours=f"{ours:.1f} GB/s",
        baseline=f"{plain:.1f} GB/s, one copy into pinned memory",
        n=len(times["ours"]),
        note=f"{times['bytes'] / 2**30:.0f} GiB on {times['on']}. The first copy, which registers the file, took "
        f"{times['first']:.2f} s, and a restore {times['restore']:.2f} s.",
        command=COMMAND,
    )


def measure_copies(environment: Mapping[str, str]) -> Any:
    """Return the measurements of `copies.py`."""
    command = [sys.executable, "-m", "benchmarks.gpu.copies"]
    return json.loads(subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE).stdout)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cpu", action="store_true", help="try the jobs with tiny models, and record nothing")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="of a timed period; others are not recorded")
    options = parser.parse_args()
    hardware = None
    if options.cpu:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    elif gpus := list_gpus(os.environ):
        os.environ["CUDA_VISIBLE_DEVICES"] = gpus[0]
        measured = measure_copies(os.environ)
        if not (hardware := measured.get("on")):
            raise SystemExit("The GPU of this environment is simulated. Use a real one, or pass --cpu.")
        announce_result("gpu_copy_share", summarize_seconds(measured), is_full_run=True)
    else:
        counts = measure_copies(build_environment(build_simulator_environment(1)))
        announce_result("snapshot_host_share", summarize_bytes(counts), is_full_run=True)
        return
    for name, result in measure_training(options.seconds):
        note = f"{result.ours} against {result.baseline}, on {hardware or 'the CPU'}. {result.note}".rstrip()
        announce_result(name, replace(result, note=note), is_full_run=bool(hardware) and options.seconds == SECONDS)


if __name__ == "__main__":
    main()
