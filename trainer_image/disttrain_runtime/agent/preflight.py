"""Runs the rounds of the preflight check that the operator assigns to this pod, and keeps their results.

A round runs in one new process per device. These are not ranks, so the state machine and the watchdog see only a pod
that waits for its group.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Mapping
from dataclasses import replace

from disttrain_contract.agent_protocol import Assignment, Membership
from disttrain_contract.decode import build, parse_object
from disttrain_contract.preflight import (
    RESULT_PREFIX,
    PreflightOutcome,
    PreflightReport,
    PreflightRequest,
    PreflightResult,
    find_worst,
)
from disttrain_contract.topology import rank_env
from disttrain_runtime.agent.launching.execute import read_output
from disttrain_runtime.agent.launching.host_network import bind_port
from disttrain_runtime.agent.launching.launch import build_default_environment
from disttrain_runtime.system.devices import add_driver_path, count_visible_gpus
from disttrain_runtime.system.memory import MemoryMonitor

logger = logging.getLogger(__name__)

PREFLIGHT_MODULE = "disttrain_runtime.preflight"
CPU_PROCESS_BYTES = 512 << 20
GPU_PROCESS_BYTES = 2 << 30
"""The host memory that a process may need. Exceeding the pod's limit would lose the pod's snapshot."""
_LOGGED_LINES = 40


class PreflightRunner:
    """Runs each requested round once. Runs on the event loop.

    Attributes:
        report: The results of the current check, or None if there is none.
    """

    def __init__(
        self, interpreter: str, environment: Mapping[str, str], memory: MemoryMonitor, on_change: Callable[[], None]
    ) -> None:
        self.report: PreflightReport | None = None
        self._interpreter = interpreter
        self._gpus = count_visible_gpus(environment)
        self.use_environment(environment)
        self._memory = memory
        self._on_change = on_change
        self._request: PreflightRequest | None = None
        self._task: asyncio.Task[None] | None = None
        self._port_lock: socket.socket | None = None

    def use_environment(self, environment: Mapping[str, str]) -> None:
        """Run later checks in the environment of the job's programs, which says where their torch is."""
        self._environment = build_default_environment(self._gpus) | dict(environment) | add_driver_path(environment)

    def on_assignment(self, assignment: Assignment, *, has_snapshot: bool) -> None:
        """Start the requested round. One that is running continues while the operator only tells the pod to wait."""
        request = assignment.preflight
        if request == self._request or (request is None and assignment.membership is None):
            return
        self._request = request
        if self._task is not None:
            self._task.cancel()
        if request is None:
            self.report = None
            return
        if self.report is None or self.report.check != request.check:
            self.report = PreflightReport(check=request.check, port=self._reserve_port(), devices=self._gpus or 1)
        self._task = asyncio.create_task(self._record_round(request, self.report, has_snapshot=has_snapshot))

    def _reserve_port(self) -> int:
        """Return a port that the kernel gives to no other pod on a host network, but on which TCPStore can listen."""
        if self._port_lock is None:
            self._port_lock = bind_port(0, reuse_address=True)
        return int(self._port_lock.getsockname()[1])

    async def _record_round(self, request: PreflightRequest, report: PreflightReport, *, has_snapshot: bool) -> None:
        limit = self._memory.limit_bytes()
        needed = self._gpus * GPU_PROCESS_BYTES or CPU_PROCESS_BYTES
        if has_snapshot and not request.address and limit and self._memory.unreclaimable_bytes() + needed > limit:
            result = PreflightResult(outcome=PreflightOutcome.SKIPPED, message="the pod is close to its memory limit")
        else:
            result = await self._run_round(request, report)
        detail = result.message or f"{result.seconds * 1000:.2f} ms"
        logger.info(
            "preflight check of the %s: %s, %s", "link" if request.address else "devices", result.outcome, detail
        )
        self.report = replace(report, results=(*report.results, replace(result, round=request.round)))
        self._on_change()

    async def _run_round(self, request: PreflightRequest, report: PreflightReport) -> PreflightResult:
        members = Membership(
            incarnation=request.round + 1,
            workers=2 if request.address else 1,
            processes_per_worker=request.devices or report.devices,
            master_addr=request.address or "127.0.0.1",
            master_port=request.port or report.port,
        )
        tasks = [
            asyncio.create_task(self._run_process(rank_env(members, request.position, device, request.check)))
            for device in range(members.processes_per_worker)
        ]
        try:
            for task in asyncio.as_completed(tasks, timeout=request.timeout_seconds):
                if (await task).outcome is not PreflightOutcome.PASSED:
                    break  # The other processes would wait for this one.
            results = [task.result() for task in tasks if task.done()]
        except asyncio.TimeoutError:
            message = f"no result within {request.timeout_seconds:g} s (spec.preflight.timeoutSeconds)"
            return PreflightResult(outcome=PreflightOutcome.FAILED, message=message)
        except (OSError, ValueError) as error:
            return PreflightResult(outcome=PreflightOutcome.SKIPPED, message=f"the check could not run: {error}")
        finally:
            for started in tasks:
                started.cancel()
        return find_worst(results)

    async def _run_process(self, position: Mapping[str, str]) -> PreflightResult:
        output = await read_output([self._interpreter, "-m", PREFLIGHT_MODULE], {**self._environment, **position})
        lines = output.strip().splitlines() or ["no output"]
        if line := next((line for line in lines if line.startswith(RESULT_PREFIX)), None):
            result = build(PreflightResult, parse_object(line.removeprefix(RESULT_PREFIX)))
        elif "ModuleNotFoundError" in lines[-1] or lines[-1].startswith("ImportError"):
            result = PreflightResult(outcome=PreflightOutcome.SKIPPED, message=lines[-1])
        else:
            result = PreflightResult(outcome=PreflightOutcome.FAILED, message=f"the process died: {lines[-1]}")
        if result.outcome is PreflightOutcome.PASSED:
            return result
        logger.warning("output of the preflight check:\n%s", "\n".join(lines[-_LOGGED_LINES:]))
        device = f"GPU {position['LOCAL_RANK']}: " if self._gpus else ""
        return replace(result, message=device + result.message)
