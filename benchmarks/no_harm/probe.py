"""Measures the resources of a rank from inside. It keeps no samples, so that it does not grow itself."""

from __future__ import annotations

import gc
import json
import linecache
import os
import sys
import time
import weakref
from collections import Counter
from itertools import chain, pairwise, takewhile
from pathlib import Path
from types import FrameType

import psutil
import torch

_activations: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
_clocks: list[tuple[float, float]] = []


def record(series: str, values: object) -> None:
    """Append a sample to this rank's file."""
    with Path(os.environ["BENCH_FOLDER"], f"rank-{os.environ['RANK']}.samples").open("a") as file:
        file.write(json.dumps([series, values]) + "\n")


def watch(activation: torch.Tensor) -> None:
    """Count this tensor as long as it is alive."""
    _activations[id(activation)] = activation


def count_step(epoch_steps: int) -> None:
    """Note the time of a step, and take a sample in the last step of each epoch."""
    _clocks.append((time.monotonic(), time.process_time()))
    if len(_clocks) == epoch_steps:
        seconds = sorted(after[0] - before[0] for before, after in pairwise(_clocks))
        cpu_seconds = (_clocks[-1][1] - _clocks[0][1]) / len(seconds)
        _clocks.clear()
        record("epochs", measure() | {"step_ms": 1e3 * seconds[len(seconds) // 10], "step_cpu_ms": 1e3 * cpu_seconds})


def measure() -> dict[str, float]:
    """Return what this process and its launchers hold now."""
    linecache.clearcache()  # It gains each source file once, whenever a stack sample happens to be in it.
    # The list of all objects exists only inside one C call. It would break a tuple that another thread is building.
    kinds = Counter(list(map(type, chain.from_iterable(map(gc.get_objects, [None])))))
    process = psutil.Process()
    launchers = list(takewhile(lambda each: each.pid != int(os.environ["BENCH_PID"]), process.parents()))
    return {
        "activations": len(_activations),
        "parameters": kinds[torch.nn.Parameter],
        "tensors": kinds[torch.Tensor],
        "frames": kinds[FrameType],
        "objects": sys.getallocatedblocks(),
        **_measure_processes([process]),
        **{f"launcher_{name}": value for name, value in _measure_processes(launchers).items()},
    }


def _measure_processes(processes: list[psutil.Process]) -> dict[str, float]:
    lines = [line.split() for each in processes for line in Path(f"/proc/{each.pid}/status").read_text().splitlines()]
    return {
        "memory_mib": sum(int(line[1]) for line in lines if line[0] in ("RssAnon:", "RssShmem:")) / 1024,
        "descriptors": sum(each.num_fds() for each in processes),
        "threads": sum(each.num_threads() for each in processes),
    }
