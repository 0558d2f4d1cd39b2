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
    # An uncaught C++ exception, as in the watchdog of the older backend. Its message may have many lines.
    r"|terminate called .*\n.*what\(\): +(?P<thrown>.*)(?s:.*?)(?=Fatal Python error|\Z)"
)
_FAILED_QUERY = re.compile(r"CUDA error during \w+ event query: .*")
"""The default backend logs an error of the device on a line of its own, and then aborts with a general reason."""
_RANK = re.compile(r"\[rank(\d+)\]:")


@dataclass(frozen=True, slots=True)
class Abort:
    """The output that explains an abort."""

    reason: str
    """One line, without the prefix of the log."""
    text: str
    """The reason and the lines that belong to it."""
    rank: int | None
    """The global rank, if the log has it. The number in the reason is the rank within some group."""


def find_abort(stderr: str) -> Abort | None:
    """Return the first abort. If ranks share the output, the later ones have probably followed from it."""
    match = _ABORT.search(stderr)
    if match is None:
        return None
    earlier = stderr[: match.start()]
    rank = _RANK.search(earlier.rpartition("\n")[2])
    return Abort(
        reason=(match["logged"] or match["monitored"] or match["thrown"] or "").strip(),
        text="\n".join([*_FAILED_QUERY.findall(earlier), match[0]]),
        rank=int(rank[1]) if rank else None,
    )
