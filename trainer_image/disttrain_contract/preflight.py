"""The messages of `spec.preflight`. A check consists of rounds, in each of which a pod runs alone or with a partner."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from disttrain_contract.compat import StrEnum

DEFAULT_TIMEOUT_SECONDS = 120
DEFAULT_SLOWDOWN_FACTOR = 3.0
MAX_ROUNDS = 10
RESULT_PREFIX = "preflight result: "
"""Precedes the `PreflightResult` that a process of the check prints as JSON."""


class PreflightOutcome(StrEnum):
    """How a round has ended. `find_worst` relies on this order."""

    WRONG = "wrong"
    """A wrong result or a hardware error, which cannot be noise."""
    SKIPPED = "skipped"
    """The check could not run, for a reason that says nothing about the node."""
    FAILED = "failed"
    """Any other error, or a timeout."""
    PASSED = "passed"


@dataclass(frozen=True, slots=True, kw_only=True)
class PreflightRequest:
    """One round for one pod."""

    check: str
    """Identifies the incarnation and its pods."""
    round: int
    timeout_seconds: float
    address: str = ""
    """The address of the first pod of the pair.

    If empty, the pod checks its own devices and ignores the fields below.
    """
    port: int = 0
    position: int = 0
    devices: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PreflightResult:
    """The result of one round in one pod."""

    outcome: PreflightOutcome
    round: int = 0
    message: str = ""
    seconds: float = 0.0
    """The best time of the slowest device: of the matrix product if the pod ran alone, or else of the all-reduce."""
    megabytes: float = 0.0
    """The size of the all-reduce."""
    model: str = ""
    """The name of the device."""
    is_cpu: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PreflightReport:
    """All results of a pod in its latest check."""

    check: str
    port: int
    """The rendezvous port for the pairs in which this pod is the first."""
    devices: int
    results: tuple[PreflightResult, ...] = ()


def find_worst(results: Iterable[PreflightResult]) -> PreflightResult:
    """Return the result that explains the others, or the slowest one if all have passed."""
    return min(results, key=lambda result: (list(PreflightOutcome).index(result.outcome), -result.seconds))
