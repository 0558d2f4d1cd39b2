"""Describes ranks that spend much of their steps waiting for data. The ranks measure it, and the operator warns."""

from __future__ import annotations

from dataclasses import dataclass, replace

MAX_LINES = 3
MAX_LOCATION = 200


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowLine:
    """A line of code on which a rank was found while it loaded its data."""

    location: str
    """The file, the line and the function, such as "data.py:21 in __getitem__"."""
    share: float
    """Its fraction of the time for data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InputWait:
    """A rank's wait for its data. A rank sends it only when the result has changed, and never if it waits little."""

    rank: int
    share: float
    """The fraction of its recent steps, or 0 if the rank no longer waits for long."""
    lines: tuple[SlowLine, ...] = ()
    """The slowest first. It is empty if loader workers do the work, because the rank then only waits on a queue."""
    loader_workers: int = 0
    cpus: float = 0.0
    """The number of CPUs that all processes of the pod may use together."""
    pod_fraction: float = 1.0
    """In an agent's report, the fraction of the pod's ranks that wait for long. `rank` is the first of them."""


def truncate_input_wait(wait: InputWait | None) -> InputWait | None:
    """Limit the lines of a message from an untrusted agent."""
    if wait is None:
        return None
    lines = tuple(replace(line, location=line.location[-MAX_LOCATION:]) for line in wait.lines[:MAX_LINES])
    return replace(wait, lines=lines)
