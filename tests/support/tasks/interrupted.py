"""Tasks that pause a rank during a state transfer, or fail while a save waits."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from pathlib import Path

from disttrain_contract.env import INCARNATION
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.task import Task
from support.tasks import basic
from support.tasks.basic import wait_at_gate

SEND_GATE = 0
"""The number of the gate at which the source rank pauses after its first chunk."""


def build(gate_dir: Path, src_rank: int = -1, trigger_step: int = -1, width: int = 48, rank: int = -1) -> Task:
    """Build a task in which `rank` pauses in `trigger_step`, and the next `src_rank` while it sends the weights."""
    if (int(os.environ["RANK"]), os.environ.get(INCARNATION)) == (src_rank, "2"):
        send, pause = StateFile.send, partial(wait_at_gate, gate_dir, SEND_GATE)
        StateFile.send = lambda file, group, to, on_chunk: send(
            file, group, to, pause if file.label.part < 0 else on_chunk
        )
    return basic.build(steps=24, norm=False, width=width, gate_dir=gate_dir, rank=rank, trigger_steps=[trigger_step])


def build_failing(gate_dir: Path) -> Task:
    """Build a task in which rank 1 pauses at gate 1, and the loss of rank 0 raises an error in step 13."""
    task = basic.build(gate_dir=gate_dir, trigger_steps=[1])
    return replace(task, loss=basic.StepHook(task.loss, 0, [13], basic.raise_value_error))
