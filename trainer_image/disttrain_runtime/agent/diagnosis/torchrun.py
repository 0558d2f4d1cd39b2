"""Finds the rank that failed first when the agent's child is torchrun. Pure.

torchrun always exits with 1 and a traceback of its own, whatever its ranks died of. The ranks share one stderr, and
the ranks that failed only because a peer was gone print last. `classify` uses this module to recover the root cause.
"""

from __future__ import annotations

import re
import signal
from dataclasses import dataclass

from disttrain_contract.failures import FailureClass
from disttrain_runtime.agent.diagnosis.aborts import Abort, find_abort, list_aborts
from disttrain_runtime.agent.diagnosis.tracebacks import parse_tracebacks
from disttrain_runtime.errors import GLOO_CLOSED_AFTER_TIMEOUT, NCCL_PEER_FAILURE_TEXTS
from disttrain_runtime.system.exception_chain import HEADER
from disttrain_runtime.system.gpu_errors import find_gpu_error

PEER_FAILURE = re.compile(
    r"Connection (closed|reset) by peer|Broken pipe|DistNetworkError|DistStoreError"
    r"|NCCL watchdog|Socket Timeout"
    r"|gloo.*(Timed out|timeout|unreachable|refused)|The client socket has (failed|timed out)|"
    + "|".join((GLOO_CLOSED_AFTER_TIMEOUT, *NCCL_PEER_FAILURE_TEXTS))
)
"""The errors that torch, gloo and NCCL raise when another rank has died. Such a failure is secondary."""
_CHILD_FAILED_ERROR = "torch.distributed.elastic.multiprocessing.errors.ChildFailedError"
_ROOT_CAUSE = re.compile(
    r"^Root Cause\b.*?^ *rank *: (?P<rank>\d+).*?^ *exitcode *: (?P<status>-?\d+)", re.MULTILINE | re.DOTALL
)
_TORCHRUN_LOG = re.compile(r"^[IWEF]\d{4} .*torch/distributed/(elastic|run|launcher)")
_RANK_PREFIX = re.compile(r"^(\[default\d+\]: ?)?\[rank(?P<rank>\d+)\]:")
"""torch puts this prefix on an uncaught exception of a rank in a process group, but not on a handled one."""
_EXCEPTION = 1
_SECONDARY_STATUSES = (_EXCEPTION, -signal.SIGABRT)
"""A secondary failure is an exception, or an abort by torch's NCCL watchdog."""


@dataclass(frozen=True, slots=True)
class FirstFailure:
    """The first failure among the ranks that torchrun has started."""

    status: int
    """The exit status, which is negative for a signal."""
    stderr: str
    """The part of stderr that belongs to this rank."""
    rank: int
    """The global rank."""


def find_first_failure(stderr: str) -> FirstFailure | None:
    """Return the first failure in torchrun's stderr, or None if torchrun names none."""
    printed, _, summary = stderr.rpartition(_CHILD_FAILED_ERROR)
    cause = _ROOT_CAUSE.search(summary)
    if cause is None or parse_tracebacks(summary[cause.end() :].partition("\n=====")[2]):
        return None  # There is no root cause, or the program survived it and failed later for another reason.
    rank = int(cause["rank"])
    status = int(cause["status"])
    lines = [line for line in printed[: max(0, printed.rfind(HEADER))].splitlines() if not _TORCHRUN_LOG.match(line)]
    if status not in _SECONDARY_STATUSES:
        return FirstFailure(status, "\n".join(line for line in lines if not _RANK_PREFIX.match(line)), rank)
    # torchrun polls every 0.1 s. If two ranks exit within one interval, it may name the secondary failure.
    matches = [
        (source, traces[-1])
        for source, part in _group_by_rank(lines, rank)
        if (traces := parse_tracebacks("\n".join(part)))
    ]
    causes = [(source, trace) for source, trace in matches if not _is_peer_failure(trace.full_message, trace.message)]
    output = "\n".join(lines)
    aborts = list_aborts(output)
    if status != _EXCEPTION and aborts and all(_is_abort_of_peer(abort, rank) for abort in aborts):
        peers = tuple(f"[rank{abort.rank}]:" for abort in aborts)
        output = "\n".join(line for line in lines if not any(peer in line for peer in peers))
    if (abort := find_abort(output)) is not None:
        # A traceback without a prefix has been handled, unless a rank has exited as it does after an exception.
        has_raised = status == _EXCEPTION or any(map(_RANK_PREFIX.match, lines))
        # If a rank has exited by itself, only a fault of a device can be the cause. Other aborts may be a helper's.
        is_fault = find_gpu_error(abort.text) is not None and not _is_peer_failure(abort.text, abort.reason)
        is_secondary = status == _EXCEPTION and not is_fault
        if not (causes and has_raised) and not is_secondary:
            return FirstFailure(-signal.SIGABRT, output, rank if abort.rank is None else abort.rank)
    if not matches:
        return FirstFailure(status, output, rank)
    source, trace = (causes or matches)[-1]
    return FirstFailure(_EXCEPTION, trace.chain, source)


def _is_abort_of_peer(abort: Abort, rank: int) -> bool:
    """Return whether another rank has aborted, only because it has lost a peer."""
    gpu = find_gpu_error(abort.text)
    return abort.rank not in (None, rank) and gpu is not None and gpu.kind.failure_class is FailureClass.NETWORK


def _is_peer_failure(message: str, first_line: str) -> bool:
    if (gpu := find_gpu_error(message)) is not None:
        return gpu.kind.failure_class in (FailureClass.NETWORK, FailureClass.DEVICE)
    return PEER_FAILURE.search(first_line) is not None


def _group_by_rank(lines: list[str], first: int) -> list[tuple[int, list[str]]]:
    """Group the lines by their rank prefix. If none has a prefix, attribute all lines to the rank `first`."""
    ranks: dict[int, list[str]] = {}
    for line in lines:
        if matches := _RANK_PREFIX.match(line):
            ranks.setdefault(int(matches["rank"]), []).append(line)
    return list(ranks.items()) or [(first, lines)]
