"""Measures how this rank's steps divide into data, computing and waiting for peers, for every kind of program.

`TrainingSession` or the observer of a script tells `TIMER` where a step ends. Wrappers around torch's loaders and waits
tell it where the other parts begin, and everything else counts as computing. The host runs ahead of a GPU, so there the
times come from events on the training stream. They are read once they have completed, and the host never waits.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import pairwise
from statistics import fmean, median_low
from threading import get_ident
from typing import Any, NamedTuple, TypeVar

import torch

from disttrain_contract.compat import IntEnum
from disttrain_contract.input_wait import InputWait
from disttrain_contract.step_times import MIN_STEPS, RankTimes
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.rank.input_wait import InputMonitor
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.torch_compat import waits
from disttrain_runtime.torch_compat.autograd import is_backward_running, is_capturing_graph
from disttrain_runtime.torch_compat.compiler import disable_dynamo, skip_compilation

T = TypeVar("T")

WINDOW_SECONDS, MAX_STEPS = 5.0, 128
"""A summary of short steps covers this time, up to this number of steps."""
MAX_DELAY_SECONDS = 0.1
"""How much a step counts above the median. A CPU limit pauses for up to this long, and an evaluation takes longer."""
MAX_MARKS = 10_000
"""A step with more changes between its parts is not measured."""
MARKS_PER_SECOND = 250
"""Limits the cost. After consecutive steps with this many changes, steps are skipped to keep this rate."""

_OWN_COLLECTIVES = Patch(
    "disttrain_runtime.distributed.linked_group:LinkedGroup.{all_reduce_max, all_gather_bytes, broadcast_bytes}",
    feature=Feature.STEP_TIMING,
    scope=Scope.PROCESS,
)


class Part(IntEnum):
    """An activity on which a rank spends time."""

    DATA = 0
    COMPUTE = 1
    WAIT = 2


class MeasuredStep(NamedTuple):
    """The seconds of each `Part` of a step, and how often the step has asked for data."""

    data: float
    compute: float
    wait: float
    loads: int


_Marks = list[tuple[Part, Any]]
"""Each part of a step with its start, which is a reading of the clock or a CUDA event."""


class StepTimer:
    """Times the training thread, including its backward passes.

    Attributes:
        stage: This rank's position in a pipeline.
    """

    def __init__(self) -> None:
        self.stage = 0
        self._device: torch.device | None = None
        self._stream: Any = None
        self._thread = self._step = self._num_marks = 0
        self._counted_since = 0.0
        self._marks: _Marks = []
        """Empty unless the current step is measured."""
        self._unread: deque[tuple[_Marks, int]] = deque(maxlen=MAX_STEPS)
        self._steps: deque[MeasuredStep] = deque(maxlen=MAX_STEPS)
        self._input = InputMonitor(self._find_loading_thread)
        self._usual_loads = 0

    @property
    def is_started(self) -> bool:
        """Whether steps are measured."""
        return self._device is not None

    @guarded(Feature.STEP_TIMING)
    def start(self, device: torch.device, report: Callable[[InputWait], None] = lambda _: None) -> None:
        """Forget earlier steps, and measure from the end of the next one, which may compile and connect.

        `report` is called at the end of a step if this rank has begun or ceased to wait for its data for long.
        """
        self.stop()
        self._input.report = report
        self._marks = []
        self._unread.clear()
        self._steps.clear()
        # The wrappers need torch 2.3.
        if hasattr(getattr(torch, "compiler", None), "is_compiling") and torch.distributed.is_available():
            _install_wrappers()
            if device.type == "cuda":
                _install_device_wrappers()
            self._device = device

    def stop(self) -> None:
        """Stop measuring. This releases no event, so a forked process may call it."""
        self._device = None

    def is_measuring(self) -> bool:
        """Return whether the current step is measured."""
        return self._device is not None and bool(self._marks)

    def switch(self, part: Part) -> Part | None:
        """Begin a part and return the previous one, or return None if nothing has changed."""
        marks = self._marks
        if self._device is None or not marks or (previous := marks[-1][0]) is part:
            return None
        if get_ident() != self._thread and not is_backward_running():
            return None
        start = time.monotonic() if self._stream is None else _record_event(self._stream)
        if start is None or len(marks) > MAX_MARKS:
            self._marks = []
            return None
        marks.append((part, start))
        return previous

    def run(self, part: Part, function: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Call a function, and count its time as this part."""
        previous = self.switch(part)
        try:
            return function(*args, **kwargs)
        finally:
            if previous is not None:
                self.switch(previous)

    def measure_batches(self, batches: Iterable[T]) -> Iterator[T]:
        """Yield the batches, and count the time to get them as data."""
        for batch in batches:
            self.switch(Part.COMPUTE)
            yield batch
            self.switch(Part.DATA)

    @guarded(Feature.STEP_TIMING)
    def end_step(self, step: int) -> None:
        """End a step and begin the next one, given the number of completed steps."""
        if self._device is None:
            return
        marks, self._marks = self._marks, []
        count, self._step = step - self._step, step
        is_gpu = self._device.type == "cuda"
        if is_gpu and is_capturing_graph():
            return
        if marks and count > 0:
            marks.append((Part.COMPUTE, self._read_clock()))
            self._unread.append((marks, count))
            self._num_marks += len(marks)
        while self._unread and (not is_gpu or self._unread[0][0][-1][1].query()):
            self._add_step(_read_step(*self._unread.popleft(), is_gpu=is_gpu))
        now = time.monotonic()
        if self._input.end_step(now):
            self._update_usual_loads()
        if self._num_marks <= (now - self._counted_since) * MARKS_PER_SECOND:
            self._num_marks, self._counted_since = 0, now
        if self._num_marks < MARKS_PER_SECOND:
            self._thread = get_ident()
            self._stream = torch.cuda.current_stream(self._device) if is_gpu else None
            self._marks = [(Part.COMPUTE, self._read_clock())]

    def summarize(self, rank: int, min_steps: int = MIN_STEPS) -> RankTimes:
        """Return the times of the recent steps. Any thread may call this."""
        recent: list[MeasuredStep] = []
        seconds = 0.0
        for step in reversed(self._steps.copy()):
            if len(recent) >= min_steps and seconds >= WINDOW_SECONDS:
                break
            recent.append(step)
            seconds += step.data + step.compute + step.wait
        return summarize_steps(recent, rank, self.stage)

    def note_loader(self, iterator: Any) -> None:
        """Record the iterator of a `DataLoader` that is asked for a batch."""
        self._input.loader_workers = waits.count_loader_workers(iterator)

    def _add_step(self, step: MeasuredStep) -> None:
        self._steps.append(step)
        if len(self._steps) < MIN_STEPS:
            self._update_usual_loads()
        # The end of an epoch asks for one more batch, and an evaluation for at least two.
        if step.loads <= self._usual_loads + 1:
            self._input.add_step(step.data, step.data + step.compute + step.wait)

    def _update_usual_loads(self) -> None:
        self._usual_loads = median_low([step.loads for step in self._steps] or [0])

    def _find_loading_thread(self) -> int | None:
        marks = self._marks
        if self._device is not None and marks and marks[-1][0] is Part.DATA:
            return self._thread
        return None

    def _read_clock(self) -> Any:
        return time.monotonic() if self._stream is None else _record_event(self._stream)


@disable_dynamo
@guarded(Feature.STEP_TIMING)
def _record_event(stream: Any) -> Any:
    if is_capturing_graph():
        return None
    event: Any = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
    event.record(stream)
    return event


def _read_step(marks: _Marks, count: int, *, is_gpu: bool) -> MeasuredStep:
    seconds = [0.0, 0.0, 0.0]
    loads, data = 0, Part.DATA
    for (part, start), (_, end) in pairwise(marks):
        seconds[part] += (start.elapsed_time(end) / 1000 if is_gpu else end - start) / count
        loads += part is data
    return MeasuredStep(seconds[0], seconds[1], seconds[2], loads)


def summarize_steps(steps: Sequence[MeasuredStep], rank: int, stage: int = 0) -> RankTimes:
    """Return the mean of some steps, without the evaluations and saves between them.

    Long waits for data count fully, because a slow loader with several workers delivers its batches in bursts. The
    data of an evaluation is recognized by the additional batches instead.
    """
    loads = median_low([step.loads for step in steps] or [0])
    usual = [step for step in steps if step.loads <= loads] or [MeasuredStep(0.0, 0.0, 0.0, 0)]
    limit = median_low([step.compute for step in usual]) + MAX_DELAY_SECONDS
    busy = sorted(step.data + step.compute for step in usual)
    return RankTimes(
        rank=rank,
        data_seconds=fmean([step.data for step in usual]),
        compute_seconds=fmean([min(step.compute, limit) for step in usual]),
        wait_seconds=fmean([step.wait for step in usual]),
        spread_seconds=busy[-1 - len(busy) // 8] - busy[len(busy) // 8],
        steps=len(steps),
        stage=stage,
    )


TIMER = StepTimer()


@cache
def _install_wrappers() -> None:
    from disttrain_runtime.distributed.linked_group import LinkedGroup

    for function in (StepTimer.switch, StepTimer.is_measuring, StepTimer.note_loader, is_backward_running):
        skip_compilation(function)
    switch = TIMER.switch
    own_collectives = [
        (_OWN_COLLECTIVES, LinkedGroup, name) for name in ("all_reduce_max", "all_gather_bytes", "broadcast_bytes")
    ]
    for place in (*waits.list_waits(), *own_collectives):
        waits.wrap_function(place, switch, Part.WAIT)
    waits.wrap_function(waits.NEXT_BATCH, switch, Part.DATA, TIMER.note_loader)
    waits.wrap_backward(switch, Part.WAIT, TIMER.is_measuring)
    waits.watch_pipeline_stage(partial(setattr, TIMER, "stage"))
    os.register_at_fork(after_in_child=TIMER.stop)


@cache
def _install_device_wrappers() -> None:
    for place in waits.list_device_waits():
        waits.wrap_function(place, TIMER.switch, Part.WAIT)
