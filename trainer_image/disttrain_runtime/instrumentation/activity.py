"""Tells the agent a script's activity while it takes no steps, by sampling the stack of its training thread.

An evaluation moves through many lines of code, whereas a hung rank stays on one. That line also shows whether the rank
is stuck by itself or waits for another rank. The samples are taken by a thread of the rank, because a signal from the
agent could crash a process that is running Python code. Traffic on its sockets also counts as movement, because a slow
transfer stays on one line and takes almost no CPU time.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from functools import cache
from itertools import pairwise

from disttrain_runtime.distributed.traffic import count_traffic
from disttrain_runtime.rank.features import guard, is_enabled
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.stacks import Stack, is_wait, read_stack
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.procfs import MIN_PROGRESS_BYTES

SAMPLE_SECONDS = 0.25
QUIET_SECONDS = 0.5
"""No samples are taken until the heartbeat is this old."""
WINDOW, MIN_CHANGES = 20, 3
"""The stack is moving if it has changed this often within so many samples.

A loop that polls and sleeps is caught outside its sleep now and then, which makes two changes.
"""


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
        if time.monotonic() - since < QUIET_SECONDS or not (stack := read_stack(self.thread_id)):
            self._quiet_samples = 0
            self._stacks.clear()
            self._heartbeat.record_activity(self._moves, in_collective=False)
            return
        self._stacks.append(stack)
        self._moves += is_moving(list(self._stacks)) + self._has_moved_bytes()
        self._heartbeat.record_activity(self._moves, in_collective=is_wait(stack))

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
