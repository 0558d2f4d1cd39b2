"""Measures loss, throughput, stragglers and network traffic between two progress reports.

Each training call has one `ProgressTracker`. The training loop adds to it in every step, and the
ranks combine their values only when a report is due.
"""

from __future__ import annotations

import math
import struct
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from torch import Tensor

from disttrain_contract.history import SENT_BYTES_METRIC
from disttrain_contract.messages import PROGRESS_SECONDS, LossSpike, Progress
from disttrain_contract.step_times import RankTimes, select_shown
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.traffic import GroupSockets
from disttrain_runtime.rank import privacy
from disttrain_runtime.rank.losses import LossCurve, LossSource, RankLosses
from disttrain_runtime.rank.step_timer import TIMER
from disttrain_runtime.rank.straggler import StragglerDetector
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.system.schedule import PeriodicSchedule, StepTime

MAX_REPORT_FRACTION = 0.02
"""The fraction of the time that reports may take. On a link with a long round trip they become less frequent."""
_MAX_UNREAD = 1024
"""Bounds the copies that no step waits for, such as copies on another stream."""
_ROW = struct.Struct("=4f2H")
"""The fields of `RankTimes`. The rank's losses follow them."""
_REPORT_SCHEDULE = PeriodicSchedule(every_seconds=PROGRESS_SECONDS)


def _build_times(rank: int, row: tuple[Any, ...]) -> RankTimes:
    data, compute, wait, spread, steps, stage = row
    return RankTimes(
        rank=rank,
        data_seconds=data,
        compute_seconds=compute,
        wait_seconds=wait,
        spread_seconds=spread,
        steps=steps,
        stage=stage,
    )


class ProgressTracker:
    """Accumulates one rank's measurements. Values on a GPU count once they have arrived, so nothing waits."""

    def __init__(self, group: Group, clock: Callable[[], float]) -> None:
        self._group = group
        self._clock = clock
        self._interval_start = clock()
        self._losses = RankLosses()
        self._curve = LossCurve()
        self._unread: deque[tuple[HostCopy, Callable[[], None]]] = deque()
        self._has_reported = False
        self._samples = 0
        self._last_report = StepTime(0, -math.inf)
        self._report_seconds = 0.0
        self._stragglers = StragglerDetector(clock())
        self._traffic_step = 0
        self._bytes_sent = 0
        self._traffic: dict[str, float] = {}

    def add_loss(self, loss: Tensor | float, weight: float, step: int, source: LossSource = LossSource.PROGRAM) -> None:
        """Add this rank's mean loss, a detached scalar, weighted by the samples or tokens that it averages over."""
        losses = self._losses
        if source >= losses.source and not privacy.is_private_script:
            losses.expect(step, weight, source)
            self.read_later({"loss": loss}, lambda values: losses.add(values["loss"]))

    def read_later(self, scalars: Mapping[str, Tensor | float], use: Callable[[dict[str, float]], None]) -> None:
        """Pass the present values of scalars to `use` when they have reached the host, in the order of the calls."""
        remote = {name: value for name, value in scalars.items() if isinstance(value, Tensor) and value.is_cuda}
        remote = {name: value for name, value in remote.items() if type(value.detach()) is Tensor}
        values = {
            name: math.nan if name in remote else float(value.detach() if isinstance(value, Tensor) else value)
            for name, value in scalars.items()
        }
        names = list(remote)
        copy = HostCopy(list(remote.values()))
        self._unread.append((copy, lambda: use(values | dict(zip(names, map(float, copy.read()), strict=True)))))
        self._read_scalars(waits=False)

    def _read_scalars(self, *, waits: bool) -> None:
        while self._unread and (waits or self._unread[0][0].is_complete or len(self._unread) > _MAX_UNREAD):
            _, read = self._unread.popleft()
            read()

    def add_samples(self, samples: int) -> None:
        """Add the size of a global batch."""
        self._samples += samples

    def restart(self) -> None:
        """Exclude the time until now from the throughput."""
        self._interval_start = self._clock()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Exclude the time inside the block from the throughput."""
        start = self._clock()
        yield
        self._interval_start += self._clock() - start

    def report_next_step(self, step: int) -> None:
        """Make a report due as soon as a step after `step` completes."""
        self._last_report = StepTime(step, -math.inf)

    def is_report_due(self, step: int, now: float) -> bool:
        """Return whether rank zero should request a report after `step`."""
        return _REPORT_SCHEDULE.is_due(self._last_report, step, now, self._report_seconds / MAX_REPORT_FRACTION)

    @contextmanager
    def measure_report(self, step: int, now: float) -> Iterator[None]:
        """Schedule the next report from how long the block takes to assemble this one."""
        start = self._clock()
        yield
        self._last_report = StepTime(step, now)
        self._report_seconds = self._clock() - start

    def find_spike(self) -> LossSpike | None:
        """Return the first spike among the losses that have not been gathered yet, on rank zero. Collective."""
        self._read_scalars(waits=True)
        own = self._losses.pop_message()
        return self._curve.accumulate(self._group.gather_bytes(own) or [own])

    def has_rising_loss(self) -> bool:
        """Return whether the last finite losses that have been gathered were diverging, on rank zero."""
        return self._curve.is_rising

    def start_collecting(self, *, is_final: bool = False) -> Callable[[Progress], Progress]:
        """Return a function that adds the mean loss, the throughput and the straggler on rank zero. Collective.

        Values that are still on a GPU are left to the next report, unless this is the first or the final one. The loss
        is the mean since the last report, or in the final one that of `LossCurve.compute_final_mean`.
        """
        self._read_scalars(waits=is_final or not self._has_reported)
        self._has_reported = True
        times = TIMER.summarize(self._group.rank)
        seconds = times.data_seconds, times.compute_seconds, times.wait_seconds, times.spread_seconds
        own = _ROW.pack(*seconds, times.steps, times.stage) + self._losses.pop_message()
        wait = self._group.gather_bytes_async(own)
        now = self._clock()
        speed = self._samples / max(now - self._interval_start, 1e-9)
        self._samples = 0
        self._interval_start = now

        def add_measurements(progress: Progress) -> Progress:
            rows = wait() or [own]
            loss, spike = self._curve.add([row[_ROW.size :] for row in rows])
            ranks = [_build_times(rank, _ROW.unpack_from(row)) for rank, row in enumerate(rows)]
            self._stragglers.update(ranks, progress.step, now)
            return replace(
                progress,
                loss=self._curve.compute_final_mean() if is_final else loss,
                loss_spike=spike,
                samples_per_second=round(speed, 1 if speed >= 1 else 4) if speed else None,
                step_times=select_shown(ranks),
                straggler=self._stragglers.straggler,
                is_balanced=self._stragglers.is_balanced,
            )

        return add_measurements

    def measure_traffic(self, sockets: GroupSockets | None, step: int) -> dict[str, float]:
        """Return the metric for the TCP bytes that this rank sent per step since the last call.

        The first call in a group returns nothing, because its bytes include the state transfer. Traffic through
        shared memory or InfiniBand is not counted.
        """
        steps = step - self._traffic_step
        if sockets is not None and steps > 0:
            total = sockets.sent()
            sent = total - self._bytes_sent  # This is negative if the program has closed a connection of its own.
            self._traffic = {SENT_BYTES_METRIC: round(sent / steps)} if self._traffic_step and sent >= 0 else {}
            self._traffic_step = step
            self._bytes_sent = total
        return self._traffic
