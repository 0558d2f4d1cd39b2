"""Tells the instrumentation when a script's set-up has ended, because `recovery` may not import it."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto


class StartKind(Enum):
    """How the first training of a process begins."""

    OBSERVED = auto()
    """Without a `TrainingSession`."""
    NOT_RESTORED = auto()
    """In a session, at step 0 or from the state that the script or its framework has loaded."""
    RESTORED = auto()


has_stepped = False
"""Whether the latest training call has made or restored a step. What has changed before that is set-up."""
has_warmed_up = False
"""Whether an optimizer has stepped outside of any session, as in a search for the learning rate."""
_listeners: list[Callable[[StartKind], object]] = []


def add_listener(listener: Callable[[StartKind], object]) -> None:
    """Call `listener` once, when training begins."""
    _listeners.append(listener)


def announce(kind: StartKind) -> None:
    """Call the listeners that have not been called."""
    global has_warmed_up
    has_warmed_up |= kind is StartKind.OBSERVED
    listeners, _listeners[:] = _listeners[:], []
    for listener in listeners:
        listener(kind)
