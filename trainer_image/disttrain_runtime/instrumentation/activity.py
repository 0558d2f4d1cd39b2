"""Tells the agent a script's activity while it takes no steps, by sampling the stack of its training thread.

An evaluation moves through many lines of code, whereas a hung rank stays on one. That line also shows whether the rank
is stuck by itself or waits for another rank. The samples are taken by a thread of the rank, because a signal from the
agent could crash a process that is running Python code. Traffic on its sockets also counts as movement, because a slow
transfer stays on one line and takes almost no CPU time.
"""

from __future__ import annotations

import gc
import linecache
import re
import sys
import threading
import time
from collections import deque
from functools import cache
from itertools import pairwise
from types import FrameType

from disttrain_runtime.distributed.traffic import count_traffic
from disttrain_runtime.rank.features import guard, is_enabled
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.procfs import MIN_PROGRESS_BYTES

SAMPLE_SECONDS = 0.25
QUIET_SECONDS = 0.5
"""No samples are taken until the heartbeat is this old."""
WINDOW, MIN_CHANGES = 20, 3
"""The stack is moving if it has changed this often within so many samples.

A loop that polls and sleeps is caught outside its sleep now and then, which makes two changes.
"""

_COLLECTIVE_FILES = re.compile(
    r"/torch/(distributed/|autograd/|cuda/|nn/parallel/distributed\.py)|/distributed/link|/torch_compat/waits"
)
_WAITING_CALLS = re.compile(r"\.(wait|synchronize|item|tolist|cpu)\(")
"""Calls without a Python frame of their own that wait for a collective, or for a GPU that is running one."""
_LOCK_FILES = re.compile(r"/(threading|queue|selectors|socket|concurrent/futures/_base)\.py$")
_RUNTIME_FILES = re.compile(r"/disttrain_runtime/(distributed/|recovery/(coordinator\.py|snapshots/))")

Stack = tuple[tuple[str, int], ...]
"""The file and the line of each frame, with the innermost first."""


def is_collective_wait(file: str, source_line: str) -> bool:
    """Return whether a thread whose innermost frame is on this line probably waits for other ranks."""
    return bool(_COLLECTIVE_FILES.search(file) or _WAITING_CALLS.search(source_line))


def is_runtime_wait(stack: Stack) -> bool:
    """Return whether a thread waits for another thread or a socket through which the runtime reaches other ranks."""
    caller = next((file for file, _ in stack if not _LOCK_FILES.search(file)), "")
    return caller != stack[0][0] and bool(_RUNTIME_FILES.search(caller))


def is_moving(stacks: list[Stack]) -> bool:
    """Return whether the latest of these consecutive samples is a sign of work."""
    changes = [before != after for before, after in pairwise(stacks)]
    return sum(changes) >= MIN_CHANGES and changes[-1]


class ActivitySampler:
    """Samples one thread and writes the result to the heartbeat. Call `sample` every `SAMPLE_SECONDS`.

    Attributes:
        thread_id: The thread that trains.
    """

    def __init__(self, heartbeat: Heartbeat) -> None:
        self._heartbeat = heartbeat
        self._stacks: deque[Stack] = deque(maxlen=WINDOW)
        self._moves = 0
        self._quiet_samples = 0
        self._traffic = 0
        self.thread_id = threading.get_ident()

    def sample(self) -> None:
        """Take a sample of the thread, unless the rank has just made progress."""
        _, _, since = self._heartbeat.at
        if time.monotonic() - since < QUIET_SECONDS or not (stack := _read_stack(self.thread_id)):
            self._quiet_samples = 0
            self._stacks.clear()
            self._heartbeat.record_activity(self._moves, in_collective=False)
            return
        self._stacks.append(stack)
        self._moves += is_moving(list(self._stacks)) + self._has_moved_bytes()
        file, line = stack[0]
        is_waiting = is_collective_wait(file, linecache.getline(file, line)) or is_runtime_wait(stack)
        self._heartbeat.record_activity(self._moves, in_collective=is_waiting)

    def _has_moved_bytes(self) -> bool:
        """Compare the traffic once per window, because a rank may have thousands of sockets."""
        self._quiet_samples += 1
        if self._quiet_samples % WINDOW:
            return False
        before, self._traffic = self._traffic, count_traffic()
        return self._quiet_samples > WINDOW and abs(self._traffic - before) >= MIN_PROGRESS_BYTES


@cache
def start_sampler(heartbeat: Heartbeat) -> ActivitySampler:
    """Begin to sample the calling thread, unless the heartbeat already has a sampler, and return that."""
    sampler = ActivitySampler(heartbeat)

    def run() -> None:
        with guard(Feature.STACK_SAMPLING):
            while True:
                time.sleep(SAMPLE_SECONDS)
                sampler.sample()

    if is_enabled(Feature.STACK_SAMPLING):
        threading.Thread(target=run, name="disttrain-sampler", daemon=True).start()
    return sampler


def _read_stack(thread_id: int) -> Stack:
    """Return the stack of a thread. A backward pass on a GPU continues it in another thread, and may compile there."""
    stacks = _read_all_stacks()
    stack = stacks.get(thread_id, ())
    others = stacks.values() if stack and "/torch/autograd/" in stack[0][0] else ()
    return next((other for other in others if "/torch/autograd/" in other[-1][0]), ()) + stack


def _read_all_stacks() -> dict[int, Stack]:
    """Return the stack of each thread. This is the only code that reads the frames of other threads."""
    if not getattr(sys, "_is_gil_enabled", lambda: True)():  # Only the GIL makes this safe (python/cpython#118680).
        return {}
    # Before Python 3.12, creating a frame object can start a collection. Its finalizers may let the frame's thread run
    # on while the interpreter still points into that thread's stack (python/cpython#106883).
    pauses_collector = sys.version_info < (3, 12) and gc.isenabled()
    if pauses_collector:
        gc.disable()
    frames = sys._current_frames()
    try:
        return {thread_id: _list_frames(frame) for thread_id, frame in frames.items()}
    finally:
        frames.clear()  # It contains this frame, and that cycle would keep the variables of all the others alive.
        if pauses_collector:
            gc.enable()


def _list_frames(frame: FrameType | None) -> Stack:
    frames = []
    while frame is not None:
        frames.append((frame.f_code.co_filename, frame.f_lineno or 0))
        frame = frame.f_back
    return tuple(frames)
