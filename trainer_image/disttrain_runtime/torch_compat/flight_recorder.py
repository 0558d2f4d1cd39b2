"""Reads from torch's flight recorder which collective this rank waits in.

A thread of the rank does so when the agent asks through the heartbeat page, because the main thread may be blocked. A
read holds the GIL for about 20 ms. The agent imports this module, so it must not import torch.

NCCL's collectives are recorded when the host enqueues them. A rank whose GPU is stuck in an earlier kernel therefore
looks like the ranks that wait for it, and the recorder cannot tell them apart.
"""

from __future__ import annotations

import pickle
import sys
from contextlib import suppress

_RECORDERS: tuple[tuple[str, dict[str, str]], ...] = (
    ("_dump_nccl_trace", {}),
    ("_dump_fr_trace", {"backend": "nccl"}),
    ("_dump_fr_trace", {"backend": "nccl2"}),
    ("_dump_fr_trace", {}),
)
"""The functions that dump the recorders of ProcessGroupNCCL, of its successor under either name, and of gloo."""


def find_pending_collective(since_ns: int) -> str | None:
    """Describe the oldest collective that has not completed, and prefer one on a GPU.

    Args:
        since_ns: A wall-clock time. Older entries are ignored, because an earlier group may have left them pending.

    Returns:
        An empty string if there is none, or None if this process has no flight recorder.
    """
    c10d = sys.modules.get("torch._C._distributed_c10d")
    result = None
    for function, options in _RECORDERS:
        with suppress(AttributeError, KeyError, RuntimeError, TypeError):  # They differ between versions and builds.
            dump = getattr(c10d, function)(includeStackTraces=False, onlyActive=True, **options)
            for entry in pickle.loads(dump)["entries"]:  # noqa: S301 - this process wrote it, and JSON is much slower
                if not entry["retired"] and entry["time_created_ns"] >= since_ns:
                    number = entry["p2p_seq_id" if entry["is_p2p"] else "collective_seq_id"]
                    return f"{entry['profiling_name']} (sequence number {number})"
            result = ""
    return result
