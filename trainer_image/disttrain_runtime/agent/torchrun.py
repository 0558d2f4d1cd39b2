"""Whose death was the first, where torchrun stands between us and the ranks. Pure.

It ends with 1 and a traceback of its own, whatever they died of, and all of them print into one stderr: also those that failed
only because the first one was gone, and they do it last.
"""

from __future__ import annotations

import re
import signal
from dataclasses import dataclass

from disttrain_runtime.agent.last_traceback import HEADER, tracebacks
from disttrain_runtime.errors import GLOO_CLOSED_AFTER_TIMEOUT, NCCL_PEER_FAILURE_TEXTS

NETWORK = re.compile(
    r"Connection (closed|reset) by peer|Broken pipe|DistNetworkError|DistStoreError|ncclSystemError|NCCL watchdog|Socket Timeout"
    r"|gloo.*(Timed out|timeout|unreachable|refused)|The client socket has (failed|timed out)|"
    + "|".join((GLOO_CLOSED_AFTER_TIMEOUT, *NCCL_PEER_FAILURE_TEXTS))
)
"""What torch, gloo and NCCL say when *another* rank died: such a rank is a victim, not a cause."""
_VERDICT = "torch.distributed.elastic.multiprocessing.errors.ChildFailedError"
_ROOT_CAUSE = re.compile(
    r"^Root Cause\b.*?^ *rank *: (?P<rank>\d+).*?^ *exitcode *: (?P<status>-?\d+)", re.MULTILINE | re.DOTALL
)
_LOG = re.compile(r"^[IWEF]\d{4} .*torch/distributed/(elastic|run|launcher)")
_IN_A_GROUP = re.compile(r"^(\[default\d+\]: ?)?\[rank(?P<rank>\d+)\]:")
"""torch prints so what ends a rank that has a group. An error that a program has got over, and printed itself, looks otherwise."""
_EXCEPTION = 1
_LIKE_A_VICTIM = (_EXCEPTION, -signal.SIGABRT)
"""A victim ends by an exception, or torch's watchdog aborts it."""


@dataclass(frozen=True, slots=True)
class FirstDeath:
    """Of a rank that torchrun has started."""

    status: int
    """Negative for a signal."""
    stderr: str
    """Its part."""
    rank: int
    """Of the whole group's ranks."""


def first_death(stderr: str) -> FirstDeath | None:
    """None: torchrun names nobody."""
    printed, _, verdict = stderr.rpartition(_VERDICT)
    cause = _ROOT_CAUSE.search(verdict)
    if cause is None or tracebacks(verdict[cause.end() :].partition("\n=====")[2]):
        return None  # nobody is named, or the program had got over that, and something else has failed since
    rank, status = int(cause["rank"]), int(cause["status"])
    lines = [line for line in printed[: max(0, printed.rfind(HEADER))].splitlines() if not _LOG.match(line)]
    if status not in _LIKE_A_VICTIM:
        return FirstDeath(status, "\n".join(line for line in lines if not _IN_A_GROUP.match(line)), rank)
    # torchrun looks ten times a second: of two that ended in between it may name the victim.
    found = [(who, ends[-1]) for who, part in _by_rank(lines, rank) if (ends := tracebacks("\n".join(part)))]
    if not found:
        return FirstDeath(status, "\n".join(lines), rank)
    who, trace = next(((who, t) for who, t in reversed(found) if not NETWORK.search(t.message)), found[-1])
    return FirstDeath(_EXCEPTION, trace.text, who)


def _by_rank(lines: list[str], first: int) -> list[tuple[int, list[str]]]:
    """What each has printed in its group; all of it if there was none. Only the last traceback of a rank is what it has died of."""
    ranks: dict[int, list[str]] = {}
    for line in lines:
        if found := _IN_A_GROUP.match(line):
            ranks.setdefault(int(found["rank"]), []).append(line)
    return list(ranks.items()) or [(first, lines)]
