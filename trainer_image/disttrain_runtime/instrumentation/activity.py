"""Tells the agent what a script does while it takes no steps, by sampling the stack of its training thread.

An evaluation moves through many lines of code, whereas a hung rank stays on one. That line also shows whether the rank
is stuck by itself or waits for another rank. The samples are taken by a thread of the rank, because a signal from the
agent could crash a process that is running Python code.
"""

from __future__ import annotations

import linecache
import re
import sys
import time
from collections import deque
from itertools import pairwise

from disttrain_runtime.rank.heartbeat import Heartbeat

SAMPLE_SECONDS = 0.25
QUIET_SECONDS = 0.5
"""No samples are taken until the heartbeat is this old."""
WINDOW, MIN_CHANGES = 20, 3
"""The stack is moving if it has changed this often within so many samples.

A loop that polls and sleeps is caught outside its sleep now and then, which makes two changes.
"""

_COLLECTIVE_FILES = re.compile(r"/torch/(distributed/|autograd/|cuda/|nn/parallel/distributed\.py)")
_WAITING_CALLS = re.compile(r"\.(wait|synchronize|item|tolist|cpu)\(")
"""Calls without a Python frame of their own that wait for a collective, or for a GPU that is running one."""

Stack = tuple[tuple[str, int], ...]
"""The file and the line of each frame, with the innermost first."""


def is_collective_wait(file: str, source_line: str) -> bool:
    """Return whether a thread whose innermost frame is on this line probably waits for other ranks."""
    return bool(_COLLECTIVE_FILES.search(file) or _WAITING_CALLS.search(source_line))


def is_moving(stacks: list[Stack]) -> bool:
    """Return whether the latest of these consecutive samples is a sign of work."""
    changes = [before != after for before, after in pairwise(stacks)]
    return sum(changes) >= MIN_CHANGES and changes[-1]


class ActivitySampler:
    """Samples one thread and writes the result to the heartbeat. Call `sample` every `SAMPLE_SECONDS`."""

    def __init__(self, heartbeat: Heartbeat) -> None:
        self._heartbeat = heartbeat
        self._stacks: deque[Stack] = deque(maxlen=WINDOW)
        self._moves = 0

    def sample(self, thread_id: int) -> None:
        """Take a sample of the thread, unless the rank has just made progress."""
        _, _, since = self._heartbeat.at
        if time.monotonic() - since < QUIET_SECONDS or not (stack := _read_stack(thread_id)):
            self._stacks.clear()
            self._heartbeat.record_activity(self._moves, in_collective=False)
            return
        self._stacks.append(stack)
        self._moves += is_moving(list(self._stacks))
        file, line = stack[0]
        is_waiting = is_collective_wait(file, linecache.getline(file, line))
        self._heartbeat.record_activity(self._moves, in_collective=is_waiting)


def _read_stack(thread_id: int) -> Stack:
    frame = sys._current_frames().get(thread_id)
    frames = []
    while frame is not None:
        frames.append((frame.f_code.co_filename, frame.f_lineno or 0))
        frame = frame.f_back
    return tuple(frames)
