"""Prints the CPU, memory and GPU use of this container, or of the local worker whose process ID is the argument.

`describe` and the dashboard run it in its own process, so that a driver that hangs cannot block the agent.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, replace

from disttrain_contract.usage import GpuUsage, WorkerUsage
from disttrain_runtime.bundle.packages import prefer_bundled_package
from disttrain_runtime.system import procfs
from disttrain_runtime.system.memory import find_memory_cgroup

SAMPLE_SECONDS = 0.5
DRIVER_SECONDS = 3.0


def is_gpu_selected(index: int, uuid: str, environment: Mapping[str, str]) -> bool:
    """Return whether a GPU is the worker's. A privileged container and a local worker see all GPUs of the machine."""
    names = environment.get("CUDA_VISIBLE_DEVICES")
    if names is None:
        names = environment.get("NVIDIA_VISIBLE_DEVICES", "")
        if not names.startswith("GPU-"):  # Its indexes count the node's GPUs, not the container's.
            return True
    return any(name == str(index) or (name and uuid.startswith(name)) for name in map(str.strip, names.split(",")))


def read_gpus(environment: Mapping[str, str]) -> Iterator[GpuUsage]:
    """Yield the use of each of the worker's GPUs, or nothing without an NVIDIA driver."""
    import pynvml

    try:
        pynvml.nvmlInit()
        count = pynvml.nvmlDeviceGetCount()
    except pynvml.NVMLError:
        return
    for index in range(count):
        usage = GpuUsage()
        with suppress(pynvml.NVMLError):
            handle = pynvml.nvmlDeviceGetHandleByIndex(index)
            if not is_gpu_selected(index, pynvml.nvmlDeviceGetUUID(handle), environment):
                continue
            with suppress(pynvml.NVMLError):
                memory = pynvml.nvmlDeviceGetMemoryInfo(handle)
                usage = GpuUsage(used_bytes=memory.used, total_bytes=memory.total)
            usage = replace(usage, utilization_percent=pynvml.nvmlDeviceGetUtilizationRates(handle).gpu)
        yield usage


def measure_usage(root: int | None) -> WorkerUsage:
    """Measure the descendants of `root`, or this container, for `SAMPLE_SECONDS`."""
    pids = list(procfs.list_descendants(root)) if root else procfs.list_container_processes()
    environment = procfs.read_environment(root) if root else os.environ
    gpus: list[GpuUsage] = []
    reader = threading.Thread(target=gpus.extend, args=(read_gpus(environment),), daemon=True)
    reader.start()
    start = time.monotonic()
    before = procfs.read_cpu_seconds(pids)
    time.sleep(SAMPLE_SECONDS)
    used = [seconds - before[pid] for pid, seconds in procfs.read_cpu_seconds(before).items()]
    cores = sum(used) / (time.monotonic() - start) if used else None
    memory = sum(map(procfs.read_proportional_bytes, pids)) if root else find_memory_cgroup().unreclaimable_bytes()
    reader.join(DRIVER_SECONDS)
    return WorkerUsage(cpu_cores=cores, memory_bytes=memory or None, gpus=tuple(gpus))


if __name__ == "__main__":
    prefer_bundled_package("pynvml")
    print(json.dumps(asdict(measure_usage(int(sys.argv[1]) if sys.argv[1:] else None))), flush=True)
    os._exit(0)  # An orderly exit could wait for the driver.
