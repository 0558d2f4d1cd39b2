"""Formats a hang for users: a one-line message, the hung rank's stack for the status, and a file of all stacks.

Pure.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import PurePath

from disttrain_contract.exits import from_signal
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import MAX_TRACEBACK, Failure
from disttrain_contract.stall import HANG_TIMEOUT_HINT, Phase, Stall
from disttrain_runtime.rank.heartbeat import HeartbeatRecord

_SIGKILL_EXIT_CODE = from_signal(9)
_FRAME_PATTERNS = (
    re.compile(r'^  File "(?P<file>.*)", line (?P<line>\d+) in (?P<name>.*)$'),
    re.compile(r"^    (?P<name>\S+) \((?P<file>.*):(?P<line>\d+)\)$"),
)
"""A stack frame as faulthandler and py-spy print it. Both print the innermost frame first."""
_SEND_OR_RECEIVE = re.compile(r"\b_wait_batch_p2p\b|pipeline/prefetch\.py|^(?=.*distributed_c10d).*\b(?:send|recv)\b")


@dataclass(frozen=True, slots=True)
class StackDump:
    """The stacks of a pod's ranks at a moment when all of them were waiting."""

    heartbeats: Mapping[int, HeartbeatRecord | None]
    """The heartbeats at that moment, by PID."""
    stall: Stall
    """The stall to report to the operator."""
    text: str
    """The content of the stacks file."""


def build_stack_dump(
    rank: int, stall: Stall, stacks: Mapping[int, str], heartbeats: Mapping[int, HeartbeatRecord | None]
) -> StackDump:
    """Build the dump of a pod whose ranks are all stalled, and none of which is killed.

    Args:
        rank: The rank that is furthest behind, which represents the pod.
        stall: Its stall.
        stacks: The stack text by rank.
        heartbeats: The heartbeats by PID.
    """
    if stall.observed:
        reported = describe_script_stall(rank, stall, stacks[rank])
        return StackDump(heartbeats, reported, format_stacks(stacks, rank, reported.message))
    frames = extract_main_frames(stacks[rank])
    line = (
        f"waited for other ranks after step {stall.step} in its {stall.phase.label} phase{_format_location(frames)}, "
        "as did all ranks of its pod"
    )
    reported = replace(stall, rank=rank, traceback="\n".join(frames)[-MAX_TRACEBACK:])
    return StackDump(heartbeats, reported, format_stacks(stacks, rank, line))


def is_in_send_or_receive(stack: str) -> bool:
    """Return whether the main thread waits for one peer, as a pipeline stage does. gloo does not record such waits."""
    return any(map(_SEND_OR_RECEIVE.search, extract_main_frames(stack)))


def describe_script_stall(rank: int, stall: Stall, stack: str) -> Stall:
    """Add the rank, its stack and a message to the stall of an unchanged script."""
    frames = extract_main_frames(stack)
    position = f"after step {stall.step}" if stall.phase is not Phase.STARTING else "before its first step"
    symptom = "has waited for other ranks" if stall.is_waiting and not stall.is_absent else "has made no progress"
    busy = "; it is still computing, printing or waiting for a disk" if stall.busy else ""
    message = f"{symptom} for {stall.seconds:.0f} s {position}{_format_location(frames)}{busy}"
    return replace(stall, rank=rank, traceback="\n".join(frames)[-MAX_TRACEBACK:], message=message)


def build_hang_failure(rank: int, local_rank: int, stall: Stall, stack: str) -> Failure:
    """Build the failure of a hung rank from its stall and its stack text."""
    frames = extract_main_frames(stack)
    return Failure(
        rank=rank,
        local_rank=local_rank,
        exit_code=_SIGKILL_EXIT_CODE,
        failure_class=FailureClass.HANG,
        message=_format_message(stall, frames),
        traceback="\n".join(frames)[-MAX_TRACEBACK:],
        step=stall.step,
        stall=stall,
    )


def add_stack_location(location: str, failure: Failure) -> Failure:
    """Add the location of all stacks to the message, because the status has room for only one."""
    return replace(failure, message=f"{failure.message}; the stacks of all ranks of its pod are in {location}")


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


def format_stacks(stacks: Mapping[int, str], culprit: int, line: str) -> str:
    """Return the content of the stacks file: the reason, then the stack of each local rank, starting with `culprit`."""
    order = sorted(stacks, key=lambda rank: (rank != culprit, rank))
    parts = [f"rank {culprit}: {line}"] + [f"---- rank {rank}\n{stacks[rank].rstrip()}" for rank in order]
    return "\n\n".join(parts) + "\n"


def _format_message(stall: Stall, frames: list[str]) -> str:
    prefix = f"hung after step {stall.step}"
    location = _format_location(frames)
    if stall.stopped:
        return f"{prefix}: stopped (state T) for {stall.seconds:.1f} s{location}; the process received SIGSTOP"
    if stall.is_waiting:
        symptom = f"it waited {stall.seconds:.0f} s for other ranks"
    else:
        symptom = f"no progress for {stall.seconds:.1f} s"
    return f"{prefix}: {symptom} in its {stall.phase.label} phase{location}{HANG_TIMEOUT_HINT}"


def _format_location(frames: list[str]) -> str:
    match = next((m for pattern in _FRAME_PATTERNS if frames and (m := pattern.match(frames[-1]))), None)
    return f", in {match['name']} ({PurePath(match['file']).name}:{match['line']})" if match else ""
