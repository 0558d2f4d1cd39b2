"""Keeps the driver's verdict on the pod's GPUs, with which the operator explains a hang or a general error.

The agent asks at each start, failure and stall. The question goes to a child process for which nothing waits, because
a faulty driver may never answer. A fault beside which the ranks have trained explains none of their later failures.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable, Mapping

from disttrain_runtime.agent.launching.execute import read_output
from disttrain_runtime.system.devices import add_driver_path, has_assigned_gpu

logger = logging.getLogger(__name__)

PROBE_MODULE = "disttrain_runtime.agent.diagnosis.gpu_probe"
PREFIX = "the driver says that "


class GpuHealth:
    """Runs one probe at a time. Runs on the event loop.

    Args:
        environment: The container's environment.
        spare: Receives the PID of each probe, which must not be killed as an orphan.
        get_step_time: Returns the event loop's time of the ranks' latest step, or None if they have made none.
        on_change: Called when a probe has changed `fault`.
    """

    def __init__(
        self,
        environment: Mapping[str, str],
        spare: Callable[[int], None],
        get_step_time: Callable[[], float | None],
        on_change: Callable[[], None],
    ) -> None:
        self._has_gpus = has_assigned_gpu(environment)
        self._environment = {**environment, **add_driver_path(environment)}
        self._spare = spare
        self._get_step_time = get_step_time
        self._on_change = on_change
        self._task: asyncio.Task[None] | None = None
        self._is_due = False
        self._occasion: object = None
        self._verdict: str | None = None
        self._found_at: dict[str | None, float] = {}

    @property
    def fault(self) -> str | None:
        """The latest verdict, unless the ranks have made a step since it was first given."""
        stepped_at = self._get_step_time()
        is_outlived = stepped_at is not None and stepped_at > self._found_at.get(self._verdict, 0.0)
        return None if is_outlived else self._verdict

    def check(self, occasion: object) -> None:
        """Ask the driver in the background, unless `occasion` equals that of the previous call."""
        if not self._has_gpus or occasion == self._occasion:
            return
        self._occasion, self._is_due = occasion, True
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run_probes())

    async def _run_probes(self) -> None:
        while self._is_due:
            self._is_due = False
            try:
                output = await read_output([sys.executable, "-m", PROBE_MODULE], self._environment, self._spare)
            except OSError as error:
                output = str(error)
            logger.debug("the probe of the GPUs has printed: %s", output.strip() or "nothing")
            before = self.fault
            self._verdict = next((line for line in output.splitlines() if line.startswith(PREFIX)), None)
            if self._verdict is not None and self._verdict not in self._found_at:
                logger.warning("%s", self._verdict)
                self._found_at[self._verdict] = asyncio.get_running_loop().time()
            if self.fault != before:
                self._on_change()
