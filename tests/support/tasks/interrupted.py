"""Tasks that pause a rank inside the runtime: during a state transfer, or just before or after an update."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.strategies import Strategy
from disttrain_runtime.task import Task
from support.tasks import basic as gloo_tasks
from support.tasks import parallel as split_tasks
from support.tasks.basic import wait_at

SENT = 1
"""How many chunks the source rank sends before it pauses."""
SEND_GATE = 0
"""The number of the gate at which it pauses."""


def build(
    doors: Path,
    src_rank: int = -1,
    behind: int = -1,
    ahead: int = -1,
    dead: int = -1,
    at: int = -1,
    width: int = 48,
    rank: int = -1,
) -> Task:
    """Build a task in which each of the given ranks pauses once.

    `src_rank` pauses while it sends its state. In step `at`, `ahead` pauses at gate `at + 1` after its update, and
    `behind` pauses at gate `at` before its update and then fails to receive from `dead`.
    """
    here = int(os.environ["RANK"])
    if here == src_rank:
        _once(Group, "start_send", SENT, before=partial(wait_at, doors, SEND_GATE))
    if here == ahead:
        _once(Strategy, "update", at, after=partial(wait_at, doors, at + 1))
    if here == behind:
        _once(Strategy, "update", at, before=partial(_fall_behind, doors, at, dead))
    return gloo_tasks.build(steps=24, norm=False, width=width, doors=doors, rank=rank, at=[at])


def staged(at: int = -1) -> Task:
    """Build a pipeline task whose first stage fails in step `at`, when it has all its gradients. No rank dies."""
    if os.environ["RANK"] == "0":
        _once(Strategy, "update", at, before=_abort)
    return split_tasks.build(dropout=0.2)


def _abort() -> None:
    raise PeerGoneError("aborted")


def _once(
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
        answer = real(*args)
        if now:
            after()
        return answer

    setattr(owner, name, call)


def _fall_behind(doors: Path, step: int, dead: int) -> None:
    wait_at(doors, step)
    dist.recv(torch.zeros(1), src=dead)
