"""Reads from torch's flight recorder which collective this rank waits in.

A thread of the rank does so when the agent asks through the heartbeat page, because the main thread may be blocked. A
read holds the GIL for about 20 ms. The agent imports this module, so it must not import torch.

NCCL's collectives are recorded when the host enqueues them. A rank whose GPU is stuck in an earlier kernel therefore
looks like the ranks that wait for it, and the recorder cannot tell them apart.
"""

from __future__ import annotations

import math
import pickle
import sys
import zlib
from contextlib import suppress
from typing import Any

from disttrain_contract.stall import PendingCollective

_RECORDERS: tuple[tuple[str, dict[str, str]], ...] = (
    ("_dump_nccl_trace", {}),
    ("_dump_fr_trace", {"backend": "nccl"}),
    ("_dump_fr_trace", {"backend": "nccl2"}),
    ("_dump_fr_trace", {}),
)
"""The functions that dump the recorders of ProcessGroupNCCL, of its successor under either name, and of gloo."""
_UNSPLIT_DESCRIPTIONS = ("default_pg", "undefined")
"""How torch describes the default group and the result of `new_group`, whose names are unique."""


def list_pending_collectives(since_ns: int) -> list[PendingCollective] | None:
    """Return the operations that have not completed, with those on a GPU first, and otherwise the oldest.

    Args:
        since_ns: A wall-clock time. Older entries are ignored, because an earlier group may have left them pending.

    Returns:
        None if this process has no flight recorder.
    """
    c10d = sys.modules.get("torch._C._distributed_c10d")
    result: list[PendingCollective] | None = None
    for function, options in _RECORDERS:
        with suppress(AttributeError, KeyError, RuntimeError, TypeError):  # They differ between versions and builds.
            dump = getattr(c10d, function)(includeStackTraces=False, onlyActive=True, **options)
            trace = pickle.loads(dump)  # noqa: S301 - this process wrote it, and JSON is much slower
            # torch 2.15 lists finished gloo collectives as active, and only "retired" tells them from pending ones.
            entries = (e for e in trace["entries"] if not e["retired"] and e["time_created_ns"] >= since_ns)
            result = [*(result or ()), *(_parse_entry(entry, trace.get("pg_config", {})) for entry in entries)]
    return result


def _parse_entry(entry: dict[str, Any], groups: dict[str, Any]) -> PendingCollective:
    operation, (name, description) = entry["profiling_name"], entry["process_group"]
    # The disjoint parts of a split group may share a name, so the ranks are part of the identity. gloo records none.
    # In torch 2.15, it stores all of its groups under an empty name.
    ranks = groups.get(name, {}).get("ranks")
    is_identified = ranks or description in _UNSPLIT_DESCRIPTIONS
    return PendingCollective(
        operation=operation,
        number=entry["p2p_seq_id" if entry["is_p2p"] else "collective_seq_id"],
        group=f"{zlib.crc32(f'{name} {ranks}'.encode()):08x}" if is_identified else "",
        numel=sum(map(math.prod, entry["input_sizes"])) if operation.endswith(":all_reduce") else 0,
        is_p2p=entry["is_p2p"],
    )
