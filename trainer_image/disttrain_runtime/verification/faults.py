"""Injects the fault of a verification.

The rank triggers the fault itself and does not continue until it has arrived, because an observer outside the rank
could miss a short step.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from contextlib import suppress
from pathlib import PurePosixPath

from disttrain_contract import env
from disttrain_contract.messages import RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_contract.verification import PlannedFault, RecordKind, VerificationPlan
from disttrain_runtime.agent.rank_lookup import find_ranks
from disttrain_runtime.instrumentation.records import get_incarnation, get_rank
from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.verification.files import RecordFiles, get_world_size, wait_until

STEP_SECONDS_BEFORE_SIGTERM = 0.15
"""The ranks agree on a stop in the background, and with shorter steps could reach the end of the run first."""
_SIGTERM_SECONDS = 5.0
"""How long a rank waits for the signal, which a wrapper between it and the agent need not forward."""


class FaultTrigger:
    """Injects the plan's fault in the job's first incarnation."""

    def __init__(self, plan: VerificationPlan, files: RecordFiles) -> None:
        self._plan = plan
        self._files = files
        self._is_armed = False

    def kill_if_due(self) -> None:
        """Kill this rank if it is the only target. This follows a forward pass, so that a step is interrupted."""
        if self._is_armed and self._is_only_target():
            self._files.append(RecordKind.FAULT, step=self._plan.after_step)
            os.kill(os.getpid(), signal.SIGKILL)

    def end_step(self, step: int, heartbeat: Heartbeat) -> None:
        """Inject a fault of all ranks if it follows this step, or prepare that of one rank."""
        plan = self._plan
        if plan.fault is None or self._is_armed or get_incarnation() > 1:
            return
        if plan.fault is PlannedFault.SIGTERM:
            time.sleep(STEP_SECONDS_BEFORE_SIGTERM)
        self._is_armed = step >= plan.after_step
        if not self._is_armed:
            return
        phase = heartbeat.phase
        heartbeat.enter(Phase.SAVING)  # In other phases, the agent would soon take the wait for a hang.
        if plan.fault is PlannedFault.KILL_ALL:
            self._kill_all()
        elif plan.fault is PlannedFault.SIGTERM:
            self._terminate_pod()
        else:
            self._files.wait_for_ranks(RecordKind.FAULT)  # The others have then recorded this step.
        heartbeat.enter(phase)

    def _is_only_target(self) -> bool:
        if self._plan.fault is PlannedFault.KILL_RANK:
            return get_rank() == get_world_size() - 1
        return self._plan.fault is PlannedFault.KILL_RANK_ZERO and get_rank() == 0

    def _kill_all(self) -> None:
        connection = get_connection()
        if connection is not None and connection.instrumentation.recovery is not RecoveryMode.RESTART:
            wait_until(lambda: self._files.has_checkpoint(self._plan.checkpoint_step))
        others = [rank.pid for rank in find_ranks(_get_agent_pid()) if rank.pid != os.getpid()]
        self._files.append(RecordKind.FAULT, step=self._plan.after_step)
        self._files.wait_for_ranks(RecordKind.FAULT)
        for pid in (*others, os.getpid()):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _terminate_pod(self) -> None:
        """Send SIGTERM to the agent, as the kubelet does, and return when the program has handled it."""
        received: list[int] = []
        handler = signal.getsignal(signal.SIGTERM)
        can_intercept = handler is not None and threading.current_thread() is threading.main_thread()
        if can_intercept:
            signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
        self._files.append(RecordKind.FAULT, step=self._plan.after_step)
        self._files.wait_for_ranks(RecordKind.FAULT)
        if os.environ.get("LOCAL_RANK", "0") == "0":
            os.kill(_get_agent_pid(), signal.SIGTERM)
        wait_until(lambda: bool(received), _SIGTERM_SECONDS)
        if can_intercept:
            signal.signal(signal.SIGTERM, handler)
        if received:
            signal.raise_signal(signal.SIGTERM)


def _get_agent_pid() -> int:
    return int(PurePosixPath(os.environ[env.HEARTBEAT_FILE]).parts[2])  # The path is /proc/PID/fd/NUMBER.
