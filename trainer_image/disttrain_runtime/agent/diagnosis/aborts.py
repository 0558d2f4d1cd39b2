"""Finds the reason that native code has logged before it aborted a rank. Pure.

An abort raises no exception, and its reason is rarely the last output: faulthandler, other threads, a shell or torchrun
print after it. `classify` needs the reason, because NCCL's watchdog also aborts the ranks that have only lost a peer.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

_ABORT = re.compile(
    # The default NCCL backend of torch 2.15.
    r"(?P<logged>Aborting process on rank \d+ due to .*)(?:\n.*NCCL Last Error: .*)?"
    # The monitor of the older backend.
    r"|after attempting to dump debug info, (?P<monitored>due to .*)"
    # An uncaught C++ exception, as in the watchdog of the older backend. Other threads may print in between.
    r"|terminate called .*\n(?:.*\n){0,20}?.*what\(\): +(?P<thrown>.*)(?s:.*?)(?=Fatal Python error|\Z)"
)
_FAILED_QUERY = re.compile(r"CUDA error during \w+ event query: .*")
"""The default backend logs an error of the device on a line of its own, and then aborts with a general reason."""
_RANK = re.compile(r"\[rank(\d+)\]:")
_UNCAUGHT = re.compile(r"\[rank\d+\]: Traceback")
"""torch puts the rank before an uncaught exception, but not before a handled one."""


@dataclass(frozen=True, slots=True)
class Abort:
    """The output that explains an abort."""

    reason: str
    """One line, without the prefix of the log."""
    text: str
    """The reason and the lines that belong to it."""
    rank: int | None
    """The global rank, if the log has it. The number in the reason is the rank within some group."""
    follows_exception: bool
    """Whether a rank has printed an uncaught exception before it."""


def find_abort(stderr: str) -> Abort | None:
    """Return the abort that is the likely cause. Later ones may follow from it, and a helper's has no rank."""
    return min(list_aborts(stderr), key=lambda abort: abort.rank is None, default=None)


def list_aborts(stderr: str) -> list[Abort]:
    """Return all aborts in their order."""
    return [_parse_abort(match, stderr[: match.start()]) for match in _ABORT.finditer(stderr)]


def _parse_abort(match: re.Match[str], earlier: str) -> Abort:
    rank = _RANK.search(earlier.rpartition("\n")[2])
    return Abort(
        reason=(match["logged"] or match["monitored"] or match["thrown"] or "").strip(),
        text="\n".join([*_FAILED_QUERY.findall(earlier), match[0]]),
        rank=int(rank[1]) if rank else None,
        follows_exception=_UNCAUGHT.search(earlier) is not None,
    )
