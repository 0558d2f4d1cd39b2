"""The digits task with a fault that is no crash, for `make demo`: once, a layer of one rank becomes NaN."""

from __future__ import annotations

import math
import os
from dataclasses import replace
from pathlib import Path

from disttrain_runtime.task import Task, TaskEvent

from . import task as digits

NAN_STEP = 20


def build(epochs: int = 40, lr: float = 0.004) -> Task:
    """Build the task. A file in the job's directory keeps the fault from returning when its step is repeated."""
    task = digits.build(epochs=epochs, lr=lr)
    marker = Path(os.environ["DISTTRAIN_JOB_DIR"], "nan-injected")

    def inject_nan(event: TaskEvent) -> None:
        if event.step == NAN_STEP and event.is_rank_zero and not marker.exists():
            marker.touch()
            next(task.model.parameters()).fill_(math.nan)

    return replace(task, on_step=inject_nan)
