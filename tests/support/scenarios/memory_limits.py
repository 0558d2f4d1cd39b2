"""Tasks whose snapshots compete with them for memory."""

from __future__ import annotations

import errno
import os
import threading
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import torch

from disttrain_contract.env import INCARNATION
from disttrain_runtime.checkpoint.sharing import FileWriter
from disttrain_runtime.system.memory import find_memory_cgroup
from disttrain_runtime.system.syscalls import memfd_create
from disttrain_runtime.task import Task
from support.harness.limits import Cgroup
from support.tasks import basic

MEBIBYTE = 2**20
GROWTH_STEP, GATE_STEP = 3, 6


def build_under_limit(cgroup: str, peak: int = 0, gate_dir: Path | None = None, fails_saves: bool = False) -> Task:
    """Enter a cgroup, use `peak` MiB for a moment, and build a task with 64 MiB of state.

    With `gate_dir`, the first rank 1 fills the memory in `GROWTH_STEP` and in the step before it. It pauses before
    each, and in `GATE_STEP`.
    """
    Cgroup(cgroup).enter(os.getpid())
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    torch.ones(peak * MEBIBYTE, dtype=torch.uint8)
    task = basic.build(steps=8, norm=False)
    task.model.register_buffer("table", torch.ones(16 * MEBIBYTE))
    if gate_dir is None or os.environ.get(INCARNATION) == "2":
        return task
    if fails_saves:
        patch.object(FileWriter, "write", side_effect=OSError(errno.EIO, "I/O error")).start()

    def grow(step: int) -> None:
        for thread in threading.enumerate():  # The last snapshot must measure the memory before it grows.
            if thread.name == "state-transfer":
                thread.join()
        basic.wait_at_gate(gate_dir, step)
        if step <= GROWTH_STEP:
            group = find_memory_cgroup()
            os.posix_fallocate(memfd_create("data"), 0, int(0.96 * group.limit_bytes()) - group.unreclaimable_bytes())

    return replace(task, loss=basic.StepHook(task.loss, 1, [GROWTH_STEP - 1, GROWTH_STEP, GATE_STEP], grow))
