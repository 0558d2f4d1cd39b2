"""The measurements that run on each rank. `measure.py` launches each in new processes."""

from __future__ import annotations

import ctypes
import gc
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import torch.distributed as dist

from benchmarks.strategies.baselines.base import Baseline
from benchmarks.strategies.baselines.registry import BASELINES
from benchmarks.strategies.loop import InstrumentedLoop, StopTraining
from benchmarks.strategies.rows import BLOCK, Row, get_row
from benchmarks.strategies.workload import BATCH, MODELS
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


def make_baseline(row: Row, width: int, batch: int = BATCH) -> Baseline:
    """Build a row's baseline in the current process group."""
    return BASELINES[row.baseline](MODELS[row.model](MAX_STEPS, width, batch), row.settings)


def time_blocks(name: str, blocks: int, batch: int = BATCH) -> dict[str, list[float]]:
    """Return wall and CPU seconds per step for each block, alternating between disttrain and the baseline.

    Both run in the same processes. The first block of each is a warm-up.
    """
    row = get_row(name)
    # The baseline has no snapshots.
    loop = InstrumentedLoop(partial(MODELS[row.model], MAX_STEPS, row.width, batch), row.config, takes_snapshots=False)
    loop.join()
    baseline = make_baseline(row, row.width, batch)
    samples: dict[str, list[float]] = {"ours": [], "bare": [], "ours_cpu": [], "bare_cpu": []}
    clock = _Clock(samples)

    def before_step(step: int) -> None:
        if step % BLOCK:
            return
        if step:
            clock.stop("ours")
        if len(samples["ours"]) > blocks:
            raise StopTraining
        paused_at = time.monotonic()
        with default_threads():
            clock.start()
            _run_block(baseline.step)
            clock.stop("bare")
        loop.paused_seconds += time.monotonic() - paused_at
        clock.start()

    loop.run(before_step)
    return {side: [seconds / BLOCK for seconds in times[1:]] for side, times in samples.items()}


@contextmanager
def default_threads() -> Iterator[None]:
    """Temporarily give gloo's threads the default scheduling policy, as in plain torch (design record 0029)."""
    threads = [int(task.name) for task in Path("/proc/self/task").iterdir()]
    batch_threads = []
    for thread in threads:
        with suppress(ProcessLookupError):  # A thread that has exited is not one of gloo's.
            if os.sched_getscheduler(thread) == os.SCHED_BATCH:
                os.sched_setscheduler(thread, os.SCHED_OTHER, os.sched_param(0))
                batch_threads.append(thread)
    yield
    for thread in batch_threads:
        os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))


class _Clock:
    """Times a block from one barrier to the next."""

    def __init__(self, samples: dict[str, list[float]]) -> None:
        self._samples = samples

    def start(self) -> None:
        dist.barrier()
        self._start, self._processor = time.perf_counter(), time.process_time()

    def stop(self, side: str) -> None:
        dist.barrier()
        self._samples[side].append(time.perf_counter() - self._start)
        self._samples[f"{side}_cpu"].append(time.process_time() - self._processor)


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
