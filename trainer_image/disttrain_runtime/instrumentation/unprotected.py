"""Notices a program that trains outside any `TrainingSession`, so that the job's status can say so.

    model.fit(data, epochs=100)  # The loop and the optimizer are a library's own.

The evidence is the backward passes, because every optimizer needs gradients. The steps of torch's optimizers count too,
because some methods need none. A few of either are taken for a warm-up. A session withdraws the report when it begins.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch

from disttrain_contract.features import Feature
from disttrain_runtime.instrumentation.unapplied_strategy import check_unprotected_training
from disttrain_runtime.rank.connection import get_connection, report_unprotected
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.torch_compat.autograd import is_backward_running, watch_engine
from disttrain_runtime.torch_compat.compiler import is_tracing

MAX_WARM_UP_PASSES = 12
MAX_WARM_UP_SECONDS = 30.0
"""Counted from the end of the first pass, which may include a compilation."""


class WarmUp:
    """Counts the backward passes or the optimizer steps that may still be a warm-up."""

    def __init__(self) -> None:
        self._count = 0
        self._first_at = 0.0

    def add(self, now: float) -> bool:
        """Count one that has just ended, and return whether they are too many or too far apart for a warm-up."""
        if not self._count:
            self._first_at = now
        self._count += 1
        return self._count > MAX_WARM_UP_PASSES or now - self._first_at >= MAX_WARM_UP_SECONDS


class TrainingDetector:
    """Calls `report` when the work outside the sessions exceeds a warm-up, at most once after each session's start."""

    def __init__(self, report: Callable[[], object], clock: Callable[[], float]) -> None:
        self.is_paused = False
        self._report = report
        self._clock = clock
        self._reset(0)

    def add_pass(self, inputs: Sequence[object]) -> None:
        """Handle the end of a backward pass, given the tensors to which it was limited."""
        if not self._is_counting():
            return
        # Gradient penalties, saliency maps and guidance need the gradient of one input, and change no weight.
        is_for_input = len(inputs) == 1 and not isinstance(inputs[0], torch.nn.Parameter)
        # Activation checkpointing and the compiler make passes of their own.
        if not (is_for_input or is_backward_running() or is_tracing()):
            self._add(self._passes)

    def add_step(self) -> None:
        """Handle the end of a step of torch's optimizers."""
        if self._is_counting():
            self._add(self._steps)

    def _is_counting(self) -> bool:
        if (connection := get_connection()) is not None:
            # A session covers only the main thread, so another one may train beside it.
            if connection.is_taken_over and threading.current_thread() is threading.main_thread():
                return False
            if connection.session_count != self._session_count:
                self._reset(connection.session_count)
        return not (self._has_reported or self.is_paused)

    def _add(self, warm_up: WarmUp) -> None:
        if warm_up.add(self._clock()):
            self._has_reported = True
            self._report()

    def _reset(self, session_count: int) -> None:
        self._session_count = session_count
        self._passes, self._steps = WarmUp(), WarmUp()
        self._has_reported = False


def _report_training() -> None:
    check_unprotected_training()
    report_unprotected()


_detector = TrainingDetector(_report_training, time.monotonic)
_guarded = guarded(Feature.UNPROTECTED_WARNING)
count_step = _guarded(_detector.add_step)


def begin_update() -> None:
    """Handle the start of an optimizer's step outside any session."""
    if not _detector.is_paused:
        check_unprotected_training()


def install() -> None:
    """Count the backward passes from now on."""
    watch_engine(_guarded(_detector.add_pass), when_imported)


@contextmanager
def ignore_training() -> Iterator[None]:
    """Count nothing in a block whose steps are known to be undone."""
    was_paused, _detector.is_paused = _detector.is_paused, True
    try:
        yield
    finally:
        _detector.is_paused = was_paused
