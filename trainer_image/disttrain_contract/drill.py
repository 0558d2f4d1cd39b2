"""Fire drills: the faults that `disttrain drill` and `spec.drill` can make, and how they speak with who makes them in a pod."""

from __future__ import annotations

import json
import signal
from dataclasses import asdict, dataclass
from enum import IntEnum, StrEnum

MODULE = "disttrain_runtime.agent.fault_injection"
"""Executed in a worker's container: `python -m disttrain_runtime.agent.fault_injection kill-rank --rank 3`. It prints one line when
the fault is made."""
STEP_SEPARATOR = " after step "
"""Stands in that line between the rank and its last finished step, when the rank notes its steps."""
AT_STEP_SECONDS = 60.0
"""So long a fault waits beside its rank for the step that it is meant for: `--at-step 100`."""


class Fault(StrEnum):
    """What a drill breaks."""

    KILL_RANK = "kill-rank"
    STOP_RANK = "stop-rank"
    FILL_DISK = "fill-disk"
    KILL_POD = "kill-pod"
    EVICT = "evict"
    KILL_OPERATOR = "kill-operator"
    PARTITION = "partition"


RANK_FAULTS = frozenset({Fault.KILL_RANK, Fault.STOP_RANK})
"""Faults that hit a process, and wait beside it until its step is finished."""


@dataclass(frozen=True, slots=True)
class DrillRequest:
    """Operator → agent: break this in your pod, now. Told twice, it is one."""

    fault: Fault
    rank: int
    at_step: int = 0
    """As soon as the rank has finished it, if it is one of `RANK_FAULTS`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillReport:
    """The progress of a planned fault, as the agent that has to inject it reports it to the operator."""

    request: DrillRequest
    injected: bool = False
    step: int | None = None
    """The last step that the rank had finished when the fault was injected."""
    error: str | None = None
    """Why the agent cannot inject the fault. It does not try again."""


SPARE, FORK_SERVER = "spare", "fork-server"
"""Names in /proc/PID/comm of processes that do not train."""
CONTINUE_RANK = "continue-rank"
"""Takes `stop-rank` back."""
PARTITION_SIGNAL, PARTITION_SECONDS = signal.SIGUSR1, 60.0
"""At this signal an agent hears and says nothing for so long: by far longer than a silent pod is waited for."""


def process_name(rank: int | None) -> str:
    """The name in /proc/PID/comm of a rank of ours; None: it has no place yet."""
    return SPARE if rank is None else f"rank-{rank}"


class DrillExitCode(IntEnum):
    """How the module ends."""

    DONE = 0
    IMPOSSIBLE = 1
    """The fault cannot be made here; stderr says why."""
    NOT_HERE = 3
    """The rank is not in this pod: look in the others."""


@dataclass(frozen=True, slots=True)
class DrillMarker:
    """What is written on the job before a fault is made, so that the failure can be told from a real one. It names the
    incarnation and the pod that it is for: it means nothing for any other failure, and nothing once that one is over."""

    fault: Fault
    incarnation: int
    pod: str

    def encode(self) -> str:
        """The annotation's value."""
        return json.dumps(asdict(self), separators=(",", ":"))


def parse_drill_marker(text: str | None) -> DrillMarker | None:
    """None for what is none: anybody may write an annotation."""
    try:
        found = json.loads(text or "")
        fault, incarnation, pod = Fault(found["fault"]), found["incarnation"], found["pod"]
    except (ValueError, TypeError, KeyError, RecursionError):
        return None
    whole = isinstance(incarnation, int) and not isinstance(incarnation, bool)
    return DrillMarker(fault, incarnation, pod) if whole and isinstance(pod, str) else None
