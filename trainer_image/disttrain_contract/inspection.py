"""The stacks and the debuggers of a worker's ranks. They are read on request, and never stored in the API server."""

from __future__ import annotations

from dataclasses import dataclass

MODULE = "disttrain_runtime.agent.inspection"
"""The program that the SDK runs in a worker. `stacks` and `debuggers` print one `WorkerInspection` as JSON."""
MAX_PROFILE_SECONDS = 300.0
DEBUGGER_NOTICE = "waits in the debugger"
"""Follows "disttrain: rank N " in the output of a rank that has reached a breakpoint."""


@dataclass(frozen=True, slots=True)
class Frame:
    """One frame of a Python stack.

    Attributes:
        file: The path of its source file in the worker.
        line: The line that it is executing.
        function: The name of its function.
    """

    file: str
    line: int
    function: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StackSample:
    """A stack with its innermost frame first, and how often it was seen."""

    frames: tuple[Frame, ...]
    count: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class RankStacks:
    """The stack of a rank, or the samples of a profile, which keep only the innermost frame and the user's."""

    rank: int
    samples: tuple[StackSample, ...] = ()
    problem: str = ""
    """Why there are no samples."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Debugger:
    """A debugger that waits for commands."""

    rank: int
    address: str
    """The name of its Unix socket in the abstract namespace."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerInspection:
    """The answer of one worker."""

    stacks: tuple[RankStacks, ...] = ()
    debuggers: tuple[Debugger, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DebuggerOutput:
    """One line of JSON from a debugger. Unless it is the last, the client answers it with one line of text."""

    text: str
    is_last: bool = False
