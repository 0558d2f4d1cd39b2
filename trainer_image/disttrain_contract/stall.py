"""A rank that makes no progress: what is known about it, and which of several is to blame. Pure.

When one rank of a group hangs, all others hang soon after: they wait for it inside a collective. Nobody says so; it
is read from where each of them stands.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum


class Phase(IntEnum):
    """What a rank is doing, in the order in which it happens after a step is finished: the smallest is behind."""

    STARTING = 0
    """Imports, building, restoring."""
    COORDINATING = 1
    SAVING = 2
    EVALUATING = 3
    REPORTING = 4
    LOADING = 5
    SYNCHRONIZING = 6
    """From the call of the model until the model itself runs: buffers come from rank 0."""
    FORWARD = 7
    BACKWARD = 8
    """Gradients are exchanged meanwhile."""
    UPDATING = 9
    RECONFIGURING = 10
    """Out of its group, waiting for the next one: the operator's turn, however long it takes."""
    RENDEZVOUS = 11
    """Looking for the others of its group: they may still be building, or never come."""
    STATE_TRANSFER = 12
    """In its group; the state of those who have it is on its way to those who have none."""
    EXCHANGING = 13
    """At a meeting of ranks that train by themselves in between: the others may be many steps behind, and whole models travel."""

    @property
    def label(self) -> str:
        """For people."""
        return self.name.lower()


HANG_TIMEOUT_HINT = "; if that may take so long, set spec.recovery.hangTimeoutSeconds, and suspend and resume the job"
COLLECTIVE_PHASES = frozenset(
    {
        Phase.STARTING, Phase.COORDINATING, Phase.REPORTING, Phase.SYNCHRONIZING, Phase.BACKWARD, Phase.RECONFIGURING,
        Phase.RENDEZVOUS, Phase.STATE_TRANSFER, Phase.EXCHANGING,
    }
)  # fmt: skip
"""Phases in which a rank may be waiting for another one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stall:
    """A rank without progress."""

    step: int
    """Finished steps."""
    phase: Phase
    seconds: float
    """Without a change of step or phase."""
    stopped: bool = False
    """By SIGSTOP: state T."""
    busy: bool = False
    """Its main thread computes all the time; one that waits for another rank does not."""
    rank: int | None = None
    """Told when all ranks of a pod wait, with the next: a failure says both beside its stall."""
    traceback: str = ""
    """Where it waits."""

    @property
    def is_waiting(self) -> bool:
        """It may well be a victim: nothing says that it could go on."""
        return self.phase in COLLECTIVE_PHASES and not self.stopped and not self.busy


def blame_key(stall: Stall) -> tuple[bool, bool, int, int]:
    """The smaller, the more to blame: stopped, then not waiting for anybody, then the furthest behind."""
    return (not stall.stopped, stall.is_waiting, stall.step, stall.phase)


def is_deadlocked(stalls: Sequence[Stall | None]) -> bool:
    """Nobody in the whole group works and nobody is behind alone: a collective that cannot end."""
    return bool(stalls) and all(s is not None and s.is_waiting for s in stalls)
