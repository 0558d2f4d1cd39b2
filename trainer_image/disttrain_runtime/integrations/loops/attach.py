"""Connects the rewritten loops of a program to their training calls, once the program has imported torch."""

from __future__ import annotations

import os
import threading
import weakref
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist

from disttrain_runtime.distributed.arrival import wait_for_arrivals
from disttrain_runtime.instrumentation.unapplied_strategy import note_loop_obstacle
from disttrain_runtime.integrations.loops import cursor, outputs
from disttrain_runtime.integrations.loops.call import LoopCall
from disttrain_runtime.integrations.loops.source import marks
from disttrain_runtime.rank import script_metrics
from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.rank.features import guard, switch_off
from disttrain_runtime.recovery.restore import script_group
from disttrain_runtime.recovery.session import connect_for_training
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.torch_compat.autograd import add_backward_listener
from disttrain_runtime.torch_compat.compiler import disable_dynamo
from disttrain_runtime.torch_compat.updates import AfterUpdate, BeforeUpdate, add_update_listener
from disttrain_runtime.training_calls.loop_common.roots import find_objects

_ARRIVAL_SECONDS = 30
"""How long a rank waits for the others at a loop that may be its own."""
_PARALLEL_ARRIVAL_SECONDS = 120
"""The same for a pipeline or a subgroup, where only some ranks may have to prepare the data."""

_call: weakref.ref[LoopCall] | None = None
"""The latest call. Its outermost loop owns it, so that the script can free the model afterward."""
_pid = 0
_refused: set[str] = set()
_arrivals: Counter[str] = Counter()


def install() -> None:
    """Attach to the rewritten loops, the optimizers and the data loaders. Only the first call acts."""
    if marks.find_driver is _find_driver:
        return
    marks.find_driver = _find_driver
    script_metrics.record_metrics = disable_dynamo(_record_metrics)
    marks.advance = cursor.advance_named
    marks.is_compiling = torch.compiler.is_dynamo_compiling
    cursor.install()
    script_group.install()
    outputs.install()
    add_update_listener(BeforeUpdate.LOOP, _before_step)
    add_update_listener(AfterUpdate.LOOP, _after_step)
    add_backward_listener(_count_backward)


def _count_backward(tensors: object) -> None:
    if (call := _get_call()) is not None:
        call.begin_backward(tensors)


def _record_metrics(values: Mapping[str, Any]) -> None:
    if (call := _get_call()) is not None:
        call.log_metrics(values)


def _get_call() -> LoopCall | None:
    is_own = _pid == os.getpid() and threading.current_thread() is threading.main_thread()
    return _get_open_call() if is_own else None


def _get_open_call() -> LoopCall | None:
    call = _call() if _call is not None else None
    return call if call is not None and call.is_open else None


def _find_driver(loop: marks.Loop) -> LoopCall | None:
    global _call, _pid
    if (call := _get_call()) is not None:
        call.enter(loop)
        return call
    objects = None
    with guard(Feature.LOOPS):
        is_free = loop.key not in _refused and not torch.compiler.is_compiling() and _get_open_call() is None
        objects = find_objects(loop.frame) if is_free else None
    if objects is None or not objects.optimizers:
        return None
    connection = get_connection()
    if connection is not None and connection.is_taken_over:
        return None
    obstacle = objects.obstacle
    world_size = dist.get_world_size() if dist.is_initialized() else 1
    if not obstacle and connect_for_training(world_size) is None:
        obstacle = "the loop does not run in the main thread of a rank that is in the job's process group"
    key = "pipeline" if objects.stages else loop.key  # Each stage may have a loop of its own.
    seconds = _PARALLEL_ARRIVAL_SECONDS if objects.stages or objects.is_collective else _ARRIVAL_SECONDS
    is_certain = objects.needs_all_ranks(world_size) and not (connection is not None and connection.has_separated)
    if not obstacle and not _wait_for_ranks(key, seconds, is_certain=is_certain):
        obstacle = f"not all ranks have entered the loop in line {loop.line} with an optimizer within {seconds} s"
    if obstacle:
        _refused.add(loop.key)
        note_loop_obstacle(obstacle)
        switch_off(Feature.LOOPS, f"{obstacle}, so a failure restarts the script, which has only its own checkpoints")
        return None
    _pid = os.getpid()
    call = LoopCall(loop, objects)
    _call = weakref.ref(call)
    call.open()
    return call


def _wait_for_ranks(key: str, seconds: float, *, is_certain: bool) -> bool:
    """Return whether all ranks enter a loop. All that enter get the same answer, even if only some are certain."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return True
    _arrivals[key] += 1
    return wait_for_arrivals(f"loops/{key}/{_arrivals[key]}", seconds, is_certain=is_certain)


@contextmanager
def _record_failure(call: LoopCall) -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        call.note_failure(error)
        raise


def _before_step(optimizer: torch.optim.Optimizer) -> None:
    if (call := _get_call()) is not None:
        with _record_failure(call):
            if call.is_own(optimizer):
                call.begin_update(optimizer)


def _after_step(optimizer: torch.optim.Optimizer) -> None:
    if (call := _get_call()) is not None and call.is_own(optimizer):
        with _record_failure(call):
            call.end_update(optimizer)
