"""Describe ranks that make no progress, and decide which of them caused a hang.

When one rank hangs, the others soon block in a collective while waiting for it. The cause is therefore inferred from
the step and phase in which each rank stopped. The agent applies these functions to the ranks of its pod, and the
operator to the whole group. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from disttrain_contract.compat import IntEnum


class Phase(IntEnum):
    """The activity of a rank. The phases of a step are in execution order, so a lower value means further behind."""

    STARTING = 0
    """Importing modules, building the task and restoring state."""
    COORDINATING = 1
    SAVING = 2
    EVALUATING = 3
    REPORTING = 4
    LOADING = 5
    SYNCHRONIZING = 6
    """Between the call of the model and its forward pass, while buffers are broadcast from rank zero."""
    FORWARD = 7
    BACKWARD = 8
    """Includes the gradient reduction that overlaps with the backward pass."""
    UPDATING = 9
    RENDEZVOUS = 11
    """Waiting for the other ranks of the group, which may still be starting or may never arrive."""
    STATE_TRANSFER = 12
    """Taking a snapshot, or fetching one from other pods."""
    EXCHANGING = 13
    """At a sync point of a local-update method. Other ranks may be many steps behind, and full models are sent."""
    BETWEEN_STEPS = 14
    """In a script's own code between two steps, such as an evaluation, which may wait for other ranks."""

    @classmethod
    def _missing_(cls, value: object) -> Phase | None:  # type: ignore[explicit-override]  # standard library only
        """Map the phase of another version to BETWEEN_STEPS, in which a rank may do anything."""
        return cls.BETWEEN_STEPS if type(value) is int else None

    @property
    def label(self) -> str:
        """The name of the phase in messages."""
        return self.name.lower()


VOLUME_HANG_SECONDS = 10.0
"""A volume hangs if it leaves a small write unanswered for this long."""
MAX_PROBE_FAILURES = 4
"""Further failures are not counted, so that a lasting one causes no further reports."""
HANG_TIMEOUT_HINT = (
    "; if this duration is normal, set spec.recovery.hangTimeoutSeconds, then suspend and resume the job"
)
COLLECTIVE_PHASES = frozenset(
    {
        Phase.STARTING, Phase.COORDINATING, Phase.REPORTING, Phase.SYNCHRONIZING, Phase.BACKWARD,
        Phase.RENDEZVOUS, Phase.STATE_TRANSFER, Phase.EXCHANGING, Phase.BETWEEN_STEPS,
    }
)  # fmt: skip
"""Phases in which a rank may be blocked waiting for another rank."""
RECOVERY_PHASES = frozenset({Phase.RENDEZVOUS, Phase.STATE_TRANSFER})
"""The phases in which an unchanged script runs the runtime's own code."""


class Severity(IntEnum):
    """The meaning of a stall for the group."""

    WARNING = 0
    """The stall is too short for a hang, or the rank is in a debugger or has finished training."""
    OVERDUE = 1
    """The group hangs unless one of its ranks works."""
    HUNG = 2
    """The rank is stopped, or a task's step has exceeded the user's timeout, whatever the other ranks do."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stall:
    """The state of a rank that has stopped making progress."""

    step: int
    """The number of completed steps."""
    phase: Phase
    seconds: float
    """Time since the step or the phase last changed."""
    severity: Severity = Severity.OVERDUE
    stopped: bool = False
    """Whether the process was stopped by a signal (state T)."""
    busy: bool = False
    """Whether the main thread uses the CPU continuously. A rank that waits for another one does not."""
    rank: int | None = None
    traceback: str = ""
    """The stack at which the rank is waiting."""
    location: str = ""
    """The file name and line of the wait in the program. Empty if the rank is stopped or blocked in the kernel."""
    observed: bool = False
    """Whether the rank is an observed script, whose phase says little.

    Only the stack tells whether such a rank waits for others. `busy` then means that it may just be slow, because it
    computes, prints or waits for a disk. A group with a busy rank must not be restarted.
    """
    in_collective: bool = False
    """Whether the stack, the phase or a pending collective shows a wait for other ranks, or cannot rule one out."""
    collective: str = ""
    """A collective that a rank of the pod has entered and not completed, according to torch's flight recorder."""
    is_absent: bool = False
    """Whether the flight recorder shows that this rank is in no collective. In a rendezvous, it cannot connect."""
    needs_waiting_peer: bool = False
    """Whether the stall is overdue only if another rank waits. A script without one may wait for a service."""
    needs_idle_peer: bool = False
    """Whether the stall is overdue only if another rank is idle outside a wait. A rank that spins may be computing."""
    message: str = ""
    """One line that describes the stall, unless the rank is a task's and waits for other ranks."""

    @property
    def is_waiting(self) -> bool:
        """Whether the rank appears to be blocked on another rank, rather than being the cause of the hang."""
        if self.observed:
            return self.in_collective
        return (self.phase in COLLECTIVE_PHASES or self.in_collective) and not self.stopped and not self.busy

    @property
    def is_outside_collectives(self) -> bool:
        """Whether `is_absent` rules out a wait. gloo does not record the sends and receives of some phases."""
        return self.is_absent and self.phase not in (*RECOVERY_PHASES, Phase.EXCHANGING)


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingCollective:
    """The oldest operation that a rank has entered and not completed, according to torch's flight recorder."""

    operation: str
    """The backend and the operation, such as "nccl:all_reduce"."""
    number: int
    """Its sequence number in the group."""
    group: str = ""
    """Identifies the process group, and is equal on all of its ranks. Empty if it is unknown."""
    numel: int = 0
    """The number of elements of an all-reduce. It is 0 for other operations, whose sizes may differ between ranks."""
    is_p2p: bool = False
    rank: int = 0
    location: str = ""
    """The file name and line at which the program waits, once the rank's stack has been dumped."""

    @property
    def is_on_gpu(self) -> bool:
        """Whether NCCL runs it."""
        return self.operation.startswith("nccl")

    def describe(self) -> str:
        """Return the operation and its number, for messages."""
        return f"{self.operation} (sequence number {self.number})"


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedProbe:
    """Another pod that does not answer attempts to open a TCP connection."""

    address: str
    failures: int
    """The number of consecutive attempts, up to `MAX_PROBE_FAILURES`."""
    has_worked: bool = True
    """Whether it has answered before. A firewall may drop all probes, although it lets the ranks through."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PauseDiagnostics:
    """The evidence that an agent gathers while all ranks of its pod pause."""

    seconds: float = 0.0
    """For how long `collectives` have been pending without any work or traffic. A change of this causes no report."""
    step_seconds: float = 0.0
    """The duration of a typical step, or 0 if none has been timed."""
    collectives: tuple[PendingCollective, ...] = ()
    """The different collectives of the ranks, each with the lowest rank that is in it, without sends and receives."""
    is_blocked: bool = False
    """Whether every rank of the pod is in one of them."""
    failed_probes: tuple[FailedProbe, ...] = ()


def blame_key(stall: Stall) -> tuple[bool, bool, bool, int, int]:
    """Return a sort key that puts the most likely cause of a hang first.

    Stopped ranks come first, then ranks that are not waiting for others, then ranks that are in no collective, then
    the ranks that are furthest behind.
    """
    # A script has no phases. One that waits for a GPU collective can look busy without looking as if it waited.
    position = stall.busy if stall.observed else stall.phase
    return (not stall.stopped, stall.is_waiting, not stall.is_absent, stall.step, position)


def describe_absence(cause: Stall, stalls: Sequence[Stall]) -> str:
    """Return which collective waits for the rank of `cause`, or "" unless that is certain from the workers' stalls."""
    collective = next((stall.collective for stall in stalls if stall.collective), "")
    if not collective or not cause.is_outside_collectives or sum(stall.is_absent for stall in stalls) != 1:
        return ""
    return f"the other ranks wait for rank {cause.rank} in {collective}"
