"""Reads the stack of another thread of this process, and tells whether it waits for other ranks."""

from __future__ import annotations

import gc
import linecache
import re
import sys
from collections.abc import Callable
from types import FrameType
from typing import TypeVar

from disttrain_contract.inspection import Frame

T = TypeVar("T")

_COLLECTIVE_FILES = re.compile(
    r"/torch/(distributed/|autograd/|cuda/|nn/parallel/distributed\.py)|/distributed/link|/torch_compat/waits"
)
_WAITING_CALLS = re.compile(r"\.(wait|synchronize|item|tolist|cpu)\(")
"""Calls without a Python frame of their own that wait for a collective, or for a GPU that is running one."""
_LOCK_FILES = re.compile(r"/(threading|queue|selectors|socket|concurrent/futures/_base)\.py$")
_RUNTIME_FILES = re.compile(r"/disttrain_runtime/(distributed/|recovery/(sync/coordinator\.py|snapshots/))")

Stack = tuple[tuple[str, int], ...]
"""The file and the line of each frame, with the innermost first."""


def is_collective_wait(file: str, source_line: str) -> bool:
    """Return whether a thread whose innermost frame is on this line probably waits for other ranks."""
    return bool(_COLLECTIVE_FILES.search(file) or _WAITING_CALLS.search(source_line))


def is_runtime_wait(stack: Stack) -> bool:
    """Return whether a thread waits for another thread or a socket through which the runtime reaches other ranks."""
    caller = next((file for file, _ in stack if not _LOCK_FILES.search(file)), "")
    return caller != stack[0][0] and bool(_RUNTIME_FILES.search(caller))


def is_wait(stack: Stack) -> bool:
    """Return whether a stack that is not empty shows a wait for other ranks, by the script or by the runtime."""
    file, line = stack[0]
    return is_collective_wait(file, linecache.getline(file, line)) or is_runtime_wait(stack)


def read_stack(thread_id: int) -> Stack:
    """Return the stack of a thread. A backward pass on a GPU continues it in another thread, and may compile there."""
    stacks = _read_all_stacks(_get_position)
    stack = stacks.get(thread_id, ())
    others = stacks.values() if stack and "/torch/autograd/" in stack[0][0] else ()
    return next((other for other in others if "/torch/autograd/" in other[-1][0]), ()) + stack


def read_frames(thread_id: int) -> tuple[Frame, ...]:
    """Return the stack of a thread with the names of its functions, or nothing if it cannot be read."""
    return _read_all_stacks(_describe_frame, thread_id).get(thread_id, ())


def _get_position(frame: FrameType) -> tuple[str, int]:
    return frame.f_code.co_filename, frame.f_lineno or 0


def _describe_frame(frame: FrameType) -> Frame:
    return Frame(*_get_position(frame), frame.f_code.co_name)


def _read_all_stacks(describe: Callable[[FrameType], T], only: int | None = None) -> dict[int, tuple[T, ...]]:
    """Return the stack of each thread, or of only one. This is the only code that reads the frames of other threads."""
    if not getattr(sys, "_is_gil_enabled", lambda: True)():  # Only the GIL makes this safe (python/cpython#118680).
        return {}
    # Before Python 3.12, creating a frame object can start a collection. Its finalizers may let the frame's thread run
    # on while the interpreter still points into that thread's stack (python/cpython#106883).
    pauses_collector = sys.version_info < (3, 12) and gc.isenabled()
    if pauses_collector:
        gc.disable()
    frames = sys._current_frames()
    try:
        return {thread: _list_frames(frame, describe) for thread, frame in frames.items() if only in (None, thread)}
    finally:
        frames.clear()  # It contains this frame, and that cycle would keep the variables of all the others alive.
        if pauses_collector:
            gc.enable()


def _list_frames(frame: FrameType | None, describe: Callable[[FrameType], T]) -> tuple[T, ...]:
    frames = []
    while frame is not None:
        frames.append(describe(frame))
        frame = frame.f_back
    return tuple(frames)
