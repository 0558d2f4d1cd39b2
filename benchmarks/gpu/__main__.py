"""`gpu_copy_share` on a machine with a GPU, and otherwise `snapshot_host_share` on the simulated one."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from statistics import median
from typing import Any

from benchmarks.scripts.results import TargetResult, announce_result
from benchmarks.targets import is_met
from disttrain.local.environment import list_gpus
from support.gpu.simulator import build_simulator_environment
from support.harness.local_run import build_environment

COMMAND = "make bench NAME=gpu"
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


def main() -> None:
    """Run the benchmark."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    has_gpu = bool(list_gpus(os.environ))
    env = os.environ if has_gpu else build_environment(build_simulator_environment(1))
    command = [sys.executable, "-m", "benchmarks.gpu.copies"]
    measured = json.loads(subprocess.run(command, env=env, check=True, stdout=subprocess.PIPE).stdout)
    if has_gpu:
        announce_result("gpu_copy_share", summarize_seconds(measured), is_full_run=True)
    else:
        announce_result("snapshot_host_share", summarize_bytes(measured), is_full_run=True)


if __name__ == "__main__":
    main()
