"""The workload of the hang benchmark. Each kind of hang is triggered by its own signal."""

from __future__ import annotations

import ctypes
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from benchmarks.recovery import workload


def loop() -> None:
    """Spin forever."""
    while True:
        pass


def hold_gil() -> None:
    """Deadlock in C while holding the GIL, so that no Python thread can run."""
    c = ctypes.PyDLL(None)
    mutex = ctypes.create_string_buffer(64)
    c.pthread_mutex_lock(mutex)
    c.pthread_mutex_lock(mutex)


def sleep() -> None:
    """Sleep, while other threads continue to run."""
    time.sleep(10**6)


HANGS: Mapping[str, Callable[[], None]] = {"loop": loop, "hold": hold_gil, "sleep": sleep}
SIGNALS = {kind: signal.SIGRTMIN + 1 + i for i, kind in enumerate(HANGS)}


class HangingLoss:
    """Wraps a loss function so that its first call after a signal hangs, outside any collective."""

    def __init__(self, loss: Callable[..., Any]) -> None:
        self._loss = loss
        self._kind = ""
        for kind, number in SIGNALS.items():
            signal.signal(number, partial(self._on_signal, kind))

    def __call__(self, outputs: Any, targets: Any) -> Any:
        """Compute the loss, or hang if a signal has arrived."""
        if self._kind:
            HANGS[self._kind]()
        return self._loss(outputs, targets)

    def _on_signal(self, kind: str, *_: object) -> None:
        self._kind = kind


def build(megabytes: int, steps: int, step_log: str, digest_every: int) -> Any:
    """Build the task. This is the job's entrypoint."""
    task = workload.build(megabytes, steps, step_log, digest_every)
    return replace(task, loss=HangingLoss(task.loss))
