"""The measurements that run on each rank. `measure.py` launches each in new processes."""

from __future__ import annotations

import ctypes
import gc
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch.distributed as dist

from benchmarks.strategies.baselines.base import Baseline
from benchmarks.strategies.baselines.registry import BASELINES
from benchmarks.strategies.loop import InstrumentedLoop, StopTraining
from benchmarks.strategies.rows import BLOCK, Row, get_row
from benchmarks.strategies.workload import MODELS
from disttrain_runtime.config import RankInfo
from disttrain_runtime.distributed.group import leave_group
from disttrain_runtime.distributed.rendezvous import form_group
from disttrain_runtime.distributed.traffic import GroupSockets

COUNTED_STEPS = 2 * BLOCK
"""Steps whose bytes are counted, after one block of warm-up."""
MAX_STEPS = 10**6
"""A step count that no measurement reaches."""
WARMUP_WIDTH = 8
"""Width of a warm-up model, which loads code and one-time buffers before memory is measured."""


def count_bytes_and_memory(name: str, use_disttrain: bool) -> dict[str, float]:
    """Return the bytes sent per step, and the peak memory in MB above the level before the model was built."""
    row = get_row(name)
    count = _count_disttrain_bytes if use_disttrain else _count_baseline_bytes
    count(row, WARMUP_WIDTH)
    leave_group()
    os.environ["MASTER_PORT"] = os.environ["SECOND_PORT"]
    before = _reset_peak_memory()
    sent = count(row, row.width)
    peak = _memory("VmHWM")
    dist.barrier()
    return {"bytes": sent / COUNTED_STEPS, "megabytes": peak - before}


def _count_disttrain_bytes(row: Row, width: int) -> int:
    # Snapshots are triggered by time, so they would distort the bytes per step.
    loop = InstrumentedLoop(partial(MODELS[row.model], MAX_STEPS, width), row.config, takes_snapshots=False)
    loop.join()
    sent: list[int] = []

    def before_step(step: int) -> None:
        if step in (BLOCK, BLOCK + COUNTED_STEPS):
            dist.barrier()  # A send returns once the kernel has the data, and megabytes may still be queued there.
            sent.append(loop.connections.sent())
        if len(sent) == 2:
            raise StopTraining

    loop.run(before_step)
    return sent[1] - sent[0]


def _count_baseline_bytes(row: Row, width: int) -> int:
    connections = GroupSockets()
    form_group(RankInfo.from_env(os.environ), lambda: False)
    baseline = make_baseline(row, width)
    _run_block(baseline.step)
    dist.barrier()
    sent = connections.sent()
    for _ in range(COUNTED_STEPS // BLOCK):
        _run_block(baseline.step)
    dist.barrier()
    return connections.sent() - sent


def make_baseline(row: Row, width: int) -> Baseline:
    """Build a row's baseline in the current process group."""
    return BASELINES[row.baseline](MODELS[row.model](MAX_STEPS, width), row.settings)


def train_and_evaluate(name: str, steps: int, seed: int) -> float:
    """Return the test accuracy on the digits images after `steps` steps."""
    from benchmarks.strategies.digits import ACCURACY_TASKS

    row = get_row(name)
    loop = InstrumentedLoop(partial(ACCURACY_TASKS[row.accuracy_task], steps), row.config, seed)
    loop.join()
    loop.run(lambda step: None)
    return float(loop.metrics["accuracy"])


def _run_block(step: Callable[[], None]) -> None:
    for _ in range(BLOCK):
        step()


def _reset_peak_memory() -> float:
    """Release unused memory, reset the kernel's peak RSS and return the RSS in MB."""
    gc.collect()
    with suppress(OSError, AttributeError):  # malloc_trim is specific to glibc.
        ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    return _memory("VmRSS")


def _memory(field: str) -> float:
    """Return a field of /proc/self/status in MB."""
    for line in Path("/proc/self/status").read_text().splitlines():
        name, _, value = line.partition(":")
        if name == field:
            return int(value.split()[0]) / 1000
    raise LookupError(field)
