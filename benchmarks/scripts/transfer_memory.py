"""`transfer_host_memory`: the extra peak memory of a recovery with 1 GB of state on the simulated GPU.

The memory of the simulated GPU is part of the resident memory, so a copy on the device counts as well.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
from pathlib import Path

from benchmarks.report import Report
from benchmarks.scripts.real_size import start_job, wait_for_step
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.targets import is_met
from tests.support.gpu.simulator import build_simulator_environment

PROGRAM = Path(__file__).with_name("transfer_memory_program.py")
TARGET = "<= 0.15"
WEIGHT_BYTES = 4 * 81_912_576
STATE_BYTES = 3 * WEIGHT_BYTES
ALLOCATOR_ENV = {"MALLOC_MMAP_THRESHOLD_": "131072", "MALLOC_TRIM_THRESHOLD_": "131072"}
"""Freed memory is returned at once. Otherwise a copy could reuse it without being counted."""


def read_extra_bytes(log: str, rank: int, missing_bytes: int) -> list[int]:
    """Return the extra peak of the transfer, and of the load and checks, on a rank that lacked `missing_bytes`."""
    lines = re.findall(rf"\[rank {rank}\] .*memory (\w+) resident=(\d+) peak=(\d+)", log)
    needed = {point: int(resident) for point, resident, _ in lines}["before_transfer"] + missing_bytes
    peaks = {point: int(peak) - needed for point, _, peak in lines}
    return [peaks["after_transfer"], max(peaks["before_checks"], peaks["after_checks"])]


def main() -> None:
    """Run the benchmark."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    environment = build_simulator_environment() | ALLOCATOR_ENV | {"USE_HUB_KERNELS": "0"}  # They need real CUDA.
    with (
        create_work_directory() as directory,
        start_job(directory, PROGRAM, environment, workers=1, processesPerWorker=2) as run,
    ):
        os.kill(wait_for_step(run, 2)[1][1], signal.SIGKILL)
        run.wait_for_log("ChecksPassed")
        samples = {
            "sender": read_extra_bytes(run.log, 0, 0),
            "receiver": read_extra_bytes(run.log, 1, 2 * WEIGHT_BYTES),
        }
    ratio = max(map(max, samples.values())) / STATE_BYTES
    groups = {name: [round(value / 1e6, 1) for value in values] for name, values in samples.items()}
    result = TargetResult(
        value=ratio,
        target=TARGET,
        met=is_met(ratio, TARGET),
        ours=", ".join(f"{max(values):.0f} MB ({name})" for name, values in groups.items()),
        baseline=f"{STATE_BYTES / 1e6:.0f} MB of state",
        n=1,
        note="Trainer on the simulated GPU. Host and device memory together.",
        command="make bench NAME=transfer-memory",
    )
    rows = [[name, *values] for name, values in groups.items()]
    columns = ("rank", "transfer (MB)", "load and checks (MB)")
    report = Report(columns=columns, rows=rows, groups=groups, label="extra peak memory in MB")
    publish("transfer_host_memory", samples, report, result, is_full_run=True)


if __name__ == "__main__":
    main()
