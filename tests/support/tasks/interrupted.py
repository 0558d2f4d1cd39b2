"""Tasks that pause a rank inside the runtime: during a state transfer, or just before or after an update."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.recovery.memory.exchange import BuddyExchange
from disttrain_runtime.recovery.memory.shard_buffer import ShardBuffer
from disttrain_runtime.strategies import Strategy
from disttrain_runtime.task import Task
from support.tasks import basic, parallel
from support.tasks.basic import wait_at_gate

SEND_GATE = 0
"""The number of the gate at which the source rank pauses after its first chunk."""


def build(
    gate_dir: Path,
    src_rank: int = -1,
    behind: int = -1,
    ahead: int = -1,
    dead: int = -1,
    trigger_step: int = -1,
    width: int = 48,
    rank: int = -1,
) -> Task:
    """Build a task in which each of the given ranks pauses once.

    `src_rank` pauses while it sends its state. In step n = `trigger_step`, `ahead` pauses at gate n + 1 after its
    update, and `behind` pauses at gate n after its last send and then fails to receive from `dead`.
    """
    current_rank = int(os.environ["RANK"])
    if current_rank == src_rank:
        send, pause = ShardBuffer.send, partial(wait_at_gate, gate_dir, SEND_GATE)
        ShardBuffer.send = lambda buffer, group, to, _: send(buffer, group, to, pause)  # type: ignore[method-assign,assignment,misc]
    if current_rank == ahead:
        _wrap_call(Strategy, "update", trigger_step, after=partial(wait_at_gate, gate_dir, trigger_step + 1))
    if current_rank == behind:
        _wrap_call(BuddyExchange, "receive", trigger_step, before=partial(_fall_behind, gate_dir, trigger_step, dead))
    return basic.build(steps=24, norm=False, width=width, gate_dir=gate_dir, rank=rank, trigger_steps=[trigger_step])


def build_failing(gate_dir: Path) -> Task:
    """Build a task in which rank 1 pauses at gate 1, and the loss of rank 0 raises an error in step 13."""
    task = basic.build(gate_dir=gate_dir, trigger_steps=[1])
    return replace(task, loss=basic.StepHook(task.loss, 0, [13], basic.raise_value_error))


def build_pipeline(trigger_step: int = -1) -> Task:
    """Build a pipeline task whose first stage fails in `trigger_step`, with all gradients computed. No rank dies."""
    if os.environ["RANK"] == "0":
        _wrap_call(Strategy, "update", trigger_step, before=_abort)
    return parallel.build(dropout=0.2)


def _abort() -> None:
    raise PeerGoneError("aborted")


def _wrap_call(
    owner: type,
    name: str,
    calls: int,
    before: Callable[[], None] = lambda: None,
    after: Callable[[], None] = lambda: None,
) -> None:
    """Run `before` and `after` around one call of a method. `calls` counts from zero."""
    real, numbers = getattr(owner, name), iter(range(1_000_000))

    def call(*args: Any) -> Any:
        now = next(numbers) == calls
        if now:
            before()
        result = real(*args)
        if now:
            after()
        return result

    setattr(owner, name, call)


def _fall_behind(gate_dir: Path, step: int, dead: int) -> None:
    wait_at_gate(gate_dir, step)
    dist.recv(torch.zeros(1), src=dead)
