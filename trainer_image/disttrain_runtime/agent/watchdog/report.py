"""Formats a hang for users: a one-line message, the hung rank's stack for the status, and a file of all stacks.

Pure.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import PurePath

from disttrain_contract.inspection import Frame
from disttrain_contract.messages import MAX_TRACEBACK
from disttrain_contract.stall import HANG_TIMEOUT_HINT, Severity, Stall
from disttrain_runtime.rank.heartbeat import HeartbeatRecord
from disttrain_runtime.system.user_code import is_installed_file

_FRAME_PATTERNS = (
    re.compile(r'^  File "(?P<file>.*)", line (?P<line>\d+) in (?P<name>.*)$'),
    re.compile(r"^    (?P<name>\S+) \((?P<file>.*):(?P<line>\d+)\)$"),
)
"""A stack frame as faulthandler and py-spy print it. Both print the innermost frame first."""
_SEND_OR_RECEIVE = re.compile(
    r"\b_wait_batch_p2p\b|pipeline/prefetch\.py|/distributed/link|recovery/sync/coordinator\.py"
    r"|^(?=.*distributed_c10d).*\b(?:send|recv)\b"
)
_CONNECTING = re.compile(r"\b(?:_connect_to_store|init_default_group)\b")
_DEBUGGER = re.compile(r"\b(?:[bp]db|pydevd)\.py\b|/debugpy/")
_SYSTEM_FILES = re.compile(r"^<frozen |/disttrain_runtime/|/lib(?:64)?/python3[^/]*/(?!(?:site|dist)-packages/)")


@dataclass(frozen=True)
class StackDump:
    """The stacks of a pod's ranks at a moment when one of them was hung or all were stalled."""

    heartbeats: Mapping[int, HeartbeatRecord | None]
    """The heartbeats of the stalled ranks at that moment, by PID."""
    cause: Stall
    """The stall for which the dump was taken."""
    stall: Stall
    """The stall to report to the operator, with the evidence from the stacks."""
    stacks: Mapping[int, str]
    """The stack text by rank."""
    is_early: bool = False
    """Whether it was taken before the ranks had reached a limit."""

    @cached_property
    def locations(self) -> dict[int, str]:
        """The program's innermost line by rank."""
        frames = {rank: extract_main_frames(stack) for rank, stack in self.stacks.items()}
        return {rank: find_pause_location(lines, is_busy=True) for rank, lines in frames.items()}

    @property
    def text(self) -> str:
        """The content of the stacks file: the reason, then the stack of each local rank, starting with the cause."""
        stall = self.stall
        line = stall.message or (
            f"waited for other ranks after step {stall.step} in its {stall.phase.label} phase"
            f"{_format_location(stall.traceback.splitlines())}, as did all ranks of its pod"
        )
        order = sorted(self.stacks, key=lambda rank: (rank != stall.rank, rank))
        parts = [f"---- rank {rank}\n{self.stacks[rank].rstrip()}" for rank in order]
        return "\n\n".join([f"rank {stall.rank}: {line}", *parts]) + "\n"


def add_stack(
    stall: Stall, stacks: Mapping[int, str], *, is_blocked: bool = False, has_debugger: bool = False
) -> Stall:
    """Add the stack, the location and a message to the stall that represents a pod.

    Args:
        stall: The stall, with its rank.
        stacks: The stack text of each rank of the pod.
        is_blocked: Whether the rank is in uninterruptible sleep.
        has_debugger: Whether a debugger waits for `disttrain debug`. The stacks do not show one in a loader's worker.
    """
    assert stall.rank is not None
    frames = extract_main_frames(stacks[stall.rank])
    is_blocked = is_blocked and not frames
    if has_debugger:
        message = f"waits for a debugger after step {stall.step}; connect with `disttrain debug`"
        stall = replace(stall, severity=Severity.WARNING, message=message)
    elif any(map(_DEBUGGER.search, stacks.values())):
        stall = replace(stall, severity=Severity.WARNING, message=f"waits for a debugger after step {stall.step}")
    elif stall.observed or stall.severity is Severity.HUNG or not stall.is_waiting:
        place = ", blocked in the kernel (state D), as by a dead mount" if is_blocked else _format_location(frames)
        describe = _describe_hang if stall.severity is Severity.HUNG else _describe_pause
        stall = replace(stall, message=describe(stall, place))
    location = "" if stall.stopped or is_blocked else find_pause_location(frames, is_busy=stall.busy)
    return replace(stall, traceback="\n".join(frames)[-MAX_TRACEBACK:], location=location)


def find_pause_location(frames: list[str], *, is_busy: bool = False) -> str:
    """Return the program's innermost line, in a form that is equal in all pods and restarts.

    The line at which a package waits is added, because one call such as `trainer.train()` contains many waits.
    """
    matches = [m for m in map(_parse_frame, frames) if m is not None and not _SYSTEM_FILES.search(m["file"])]
    own = [match for match in matches if not is_installed_file(match["file"])][-1:]
    chosen = own if own and is_busy else own + matches[-1:]
    return " > ".join(dict.fromkeys(f"{PurePath(m['file']).name}:{m['line']}" for m in chosen)) or "an unknown line"


def is_connecting(stack: str) -> bool:
    """Return whether a rank in a rendezvous tries to reach another one, instead of waiting for the rest to arrive."""
    return bool(_CONNECTING.search(stack))


def is_in_send_or_receive(stack: str) -> bool:
    """Return whether the main thread waits for one peer, which gloo does not record before torch 2.16."""
    return any(map(_SEND_OR_RECEIVE.search, extract_main_frames(stack)))


def extract_main_frames(stack: str) -> list[str]:
    """Return the frames of the main thread, with the innermost last as in a traceback."""
    frames: list[str] = []
    inside = False
    for line in stack.splitlines():
        if not line.startswith(" "):
            inside = line.startswith("Stack ") or '"MainThread"' in line
        elif inside:
            frames.append(line)
    return frames[::-1]


def parse_main_frames(stack: str) -> tuple[Frame, ...]:
    """Return the frames of the main thread, with the innermost first."""
    matches = filter(None, map(_parse_frame, reversed(extract_main_frames(stack))))
    return tuple(Frame(match["file"], int(match["line"]), match["name"]) for match in matches)


def _describe_pause(stall: Stall, location: str) -> str:
    position = f"after step {stall.step}" if stall.step else "before its first step"
    if not stall.observed:
        position += f" in its {stall.phase.label} phase"
    symptom = "has waited for other ranks" if stall.is_waiting and not stall.is_absent else "has made no progress"
    busy = "; it is still computing, printing or waiting for a disk" if stall.busy else ""
    return f"{symptom} for {stall.seconds:.0f} s {position}{location}{busy}"


def _describe_hang(stall: Stall, location: str) -> str:
    prefix = f"hung after step {stall.step}"
    if stall.stopped:
        return f"{prefix}: stopped (state T) for {stall.seconds:.1f} s{location}; the process received SIGSTOP"
    symptom = f"no progress for {stall.seconds:.1f} s in its {stall.phase.label} phase"
    return f"{prefix}: {symptom}{location}{HANG_TIMEOUT_HINT}"


def _format_location(frames: list[str]) -> str:
    match = _parse_frame(frames[-1]) if frames else None
    return f", in {match['name']} ({PurePath(match['file']).name}:{match['line']})" if match else ""


def _parse_frame(frame: str) -> re.Match[str] | None:
    return next((match for pattern in _FRAME_PATTERNS if (match := pattern.match(frame))), None)
