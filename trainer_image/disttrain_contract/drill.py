"""Types and constants for drills, which inject a fault into a running job to measure its recovery.

`disttrain drill` runs the fault injection module in a worker container and parses its output.
"""

from __future__ import annotations

import json
import signal
from dataclasses import asdict, dataclass

from disttrain_contract.compat import IntEnum, StrEnum

MODULE = "disttrain_runtime.agent.fault_injection"
"""The module that injects faults in a worker container, as in `python -m MODULE kill-rank --rank 3`.

It prints one line once the fault has been injected.
"""
STEP_SEPARATOR = " after step "
"""Separates the rank from its last completed step in that line, if the rank reports steps."""
AT_STEP_SECONDS = 60.0
"""How long the injector waits for the rank to reach the step given by `--at-step`."""


class Fault(StrEnum):
    """The faults that a drill can inject."""

    KILL_RANK = "kill-rank"
    STOP_RANK = "stop-rank"
    FILL_DISK = "fill-disk"
    KILL_POD = "kill-pod"
    EVICT = "evict"
    KILL_OPERATOR = "kill-operator"
    PARTITION = "partition"


RANK_FAULTS = frozenset({Fault.KILL_RANK, Fault.STOP_RANK})
"""Faults that target one rank process. Their injector can wait in the pod for an exact step."""


SPARE, FORK_SERVER = "spare", "fork-server"
"""Process names (/proc/PID/comm) of the helper processes that do not train."""
CONTINUE_RANK = "continue-rank"
"""The injector command that undoes `stop-rank`."""
PARTITION_SIGNAL, PARTITION_SECONDS = signal.SIGUSR1, 60.0
"""On this signal an agent stops all communication for this long, far beyond the operator's lease timeout."""


def process_name(rank: int | None) -> str:
    """Return the process name (/proc/PID/comm) of a rank, or that of a spare if `rank` is None."""
    return SPARE if rank is None else f"rank-{rank}"


class DrillExitCode(IntEnum):
    """Exit codes of the fault injection module."""

    DONE = 0
    IMPOSSIBLE = 1
    """The fault cannot be injected in this pod. The reason is on stderr."""
    NOT_HERE = 3
    """The rank does not run in this pod, so the caller should try the others."""


@dataclass(frozen=True, slots=True)
class DrillMarker:
    """A job annotation, written before a fault is injected, that distinguishes the drill from a real failure.

    The marker applies only to a failure of the named pod in the named incarnation, so a stale marker is harmless.
    """

    fault: Fault
    incarnation: int
    pod: str

    def encode(self) -> str:
        """Return the value of the annotation."""
        return json.dumps(asdict(self), separators=(",", ":"))


def parse_drill_marker(text: str | None) -> DrillMarker | None:
    """Parse the drill annotation. Return None if it is absent or malformed, since any user can edit it."""
    try:
        raw = json.loads(text or "")
        fault = Fault(raw["fault"])
        incarnation = raw["incarnation"]
        pod = raw["pod"]
    except (ValueError, TypeError, KeyError, RecursionError):
        return None
    is_integer = isinstance(incarnation, int) and not isinstance(incarnation, bool)
    return DrillMarker(fault, incarnation, pod) if is_integer and isinstance(pod, str) else None
