"""Finds out whether this rank waits for its data for much of its steps, and on which lines.

`StepTimer` passes each measured step to an `InputMonitor`. The stack is sampled only while the rank waits for long,
so other jobs have no thread for it. Lines are named only for the data, because on a GPU the host's stack shows where it
synchronizes and not what is slow.
"""

from __future__ import annotations

import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePath

from disttrain_contract.input_wait import MAX_LINES, InputWait, SlowLine
from disttrain_contract.inspection import Frame
from disttrain_runtime.rank.features import guard, is_enabled
from disttrain_runtime.rank.stacks import read_frames
from disttrain_runtime.system.cpus import count_usable_cpus
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.user_code import is_installed_file, is_runtime_file, is_user_file

BOUND_SHARE, LENIENT_SHARE = 1 / 3, 1 / 4
"""A rank is input-bound from the first share of its steps, and remains so down to the second."""
WINDOW_SECONDS, WINDOW_STEPS = 60.0, 32
"""The window covers at least this time and this many steps, because loader workers deliver their batches in bursts."""
MIN_WAITED_SECONDS = BOUND_SHARE * WINDOW_SECONDS
"""A rank that has lost this much time need not wait for the window to fill."""
MIN_STEPS = 8
PERIOD_SECONDS = 1.0
SAMPLING_WAITED_SECONDS = 2.0
SAMPLE_SECONDS = 0.047
"""It is not a round number, so that the samples do not keep hitting the same moment of a step."""
MAX_SAMPLES = 1000
MIN_LINE_SHARE = 0.1
REPORTED_CHANGE = 0.1
"""The change of the share that causes a new report. The CLI prints every new message."""
_LOADER_DIRECTORY = "/torch/utils/data/"


@dataclass(slots=True)
class Period:
    """The sums of the steps of about a second."""

    start: float
    completed_steps: int = 0
    """It includes the steps that were not measured, as most very short steps are."""
    steps: int = 0
    seconds: float = 0.0
    data_seconds: float = 0.0
    longest_wait: float = 0.0
    second_longest_wait: float = 0.0

    def add(self, data_seconds: float, seconds: float) -> None:
        """Add a measured step, of whose `seconds` the data has taken `data_seconds`."""
        self.steps += 1
        self.seconds += seconds
        self.data_seconds += data_seconds
        if data_seconds > self.second_longest_wait:
            self.second_longest_wait, self.longest_wait = sorted((self.longest_wait, data_seconds))


def measure_wait(periods: Sequence[Period]) -> tuple[float, float]:
    """Return the share of the steps that went to data and its seconds, or zeros if there are too few steps.

    The longest wait counts only as much as the next one, because a single stall does not make a loader slow.
    """
    steps = sum(period.steps for period in periods)
    if steps < MIN_STEPS:
        return 0.0, 0.0
    waits = sorted(wait for period in periods for wait in (period.longest_wait, period.second_longest_wait))
    stall = waits[-1] - waits[-2]
    data = sum(period.data_seconds for period in periods) - stall
    seconds = sum(period.seconds for period in periods) - stall
    if seconds <= 0:
        return 0.0, 0.0
    return data / seconds, data / steps * sum(period.completed_steps for period in periods)


def find_slow_frame(frames: Sequence[Frame]) -> Frame | None:
    """Return the innermost frame of the user's code inside the loader, or else that of the package that loads.

    The line that iterates over the loader would say nothing about a dataset from a library.
    """
    loader = max((index for index, frame in enumerate(frames) if _LOADER_DIRECTORY in frame.file), default=len(frames))
    inside = [frame for frame in frames[: loader + 1] if not is_runtime_file(frame.file)]
    own = (frame for frame in inside if is_user_file(frame.file))
    installed = (frame for frame in inside if is_installed_file(frame.file))
    return next(own, None) or next(installed, None)


def _format_location(frame: Frame) -> str:
    name = PurePath(frame.file).name
    if is_installed_file(frame.file):
        name = frame.file.rpartition("-packages/")[2]
    return f"{name}:{frame.line} in {frame.function}"


class InputMonitor:
    """Follows the wait for data on the training thread.

    Args:
        find_loading_thread: Returns the ID of the training thread while it waits for data, and otherwise None.

    Attributes:
        report: Sends a result to the agent.
        loader_workers: The number of worker processes of the loader that was last asked for a batch.
    """

    def __init__(self, find_loading_thread: Callable[[], int | None]) -> None:
        self.report: Callable[[InputWait], None] = lambda _: None
        self.loader_workers = 0
        self._find_loading_thread = find_loading_thread
        self._periods: deque[Period] = deque()
        self._current: Period | None = None
        self._workers = 0
        """`loader_workers` in the last training step. An evaluation may have another loader."""
        self._reported: InputWait | None = None
        self._samples: deque[Frame] = deque(maxlen=MAX_SAMPLES)
        self._sample_until = 0.0
        self._sampler: threading.Thread | None = None

    def add_step(self, data_seconds: float, seconds: float) -> None:
        """Add a training step that has been measured."""
        self._workers = self.loader_workers
        if self._current is not None:
            self._current.add(data_seconds, seconds)

    def end_step(self, now: float) -> bool:
        """Count a step, whether or not it was measured, and return whether it has ended a period."""
        if (period := self._current) is None:
            self._current = Period(now)
            return False
        period.completed_steps += 1
        if now - period.start < PERIOD_SECONDS:
            return False
        self._current = Period(now)
        if period.steps:
            self._periods.append(period)
            self._drop_old_periods(now)
            self._judge(now)
        return True

    def _drop_old_periods(self, now: float) -> None:
        periods = self._periods
        steps = sum(period.steps for period in periods)
        while steps - periods[0].steps >= WINDOW_STEPS and now - periods[1].start >= WINDOW_SECONDS:
            steps -= periods.popleft().steps

    def _judge(self, now: float) -> None:
        share, waited = measure_wait(self._periods)
        # Sampling begins before the verdict, also if the steps are so long that the first verdict comes with MIN_STEPS.
        last = self._periods[-1]
        is_waiting = last.data_seconds >= LENIENT_SHARE * last.seconds or share >= LENIENT_SHARE
        if is_waiting and max(waited, last.data_seconds) >= SAMPLING_WAITED_SECONDS and not self._workers:
            self._sample_until = now + max(WINDOW_SECONDS, 2 * last.seconds)
            self._start_sampler()
        before = self._reported
        if before is None:
            if share >= BOUND_SHARE and waited >= MIN_WAITED_SECONDS:
                self._send(share)
        elif share < LENIENT_SHARE:
            self._reported = None
            self._samples.clear()
            self.report(InputWait(rank=before.rank, share=0.0))
        elif abs(share - before.share) >= REPORTED_CHANGE or self._has_new_cause(before):
            self._send(share)

    def _has_new_cause(self, before: InputWait) -> bool:
        named = {line.location for line in before.lines}
        return any(line.location not in named and line.share > 0.5 for line in self._list_lines())

    def _send(self, share: float) -> None:
        self._reported = InputWait(
            rank=int(os.environ.get("RANK", "0")),
            share=share,
            lines=self._list_lines(),
            loader_workers=self._workers,
            cpus=count_usable_cpus(),
        )
        self.report(self._reported)

    def _list_lines(self) -> tuple[SlowLine, ...]:
        if self._workers:
            return ()
        samples = self._samples.copy()
        return tuple(
            SlowLine(location=_format_location(frame), share=count / len(samples))
            for frame, count in Counter(samples).most_common(MAX_LINES)
            if count >= MIN_LINE_SHARE * len(samples)
        )

    def _start_sampler(self) -> None:
        if is_enabled(Feature.STACK_SAMPLING) and not (self._sampler is not None and self._sampler.is_alive()):
            self._sampler = threading.Thread(target=self._sample, name="disttrain-input", daemon=True)
            with suppress(RuntimeError):  # No more threads can be started.
                self._sampler.start()

    def _sample(self) -> None:
        with guard(Feature.STACK_SAMPLING):
            while time.monotonic() < self._sample_until:
                time.sleep(SAMPLE_SECONDS)
                if (thread := self._find_loading_thread()) is None:
                    continue
                frame = find_slow_frame(read_frames(thread))
                if frame is not None and self._find_loading_thread() == thread:
                    self._samples.append(frame)
