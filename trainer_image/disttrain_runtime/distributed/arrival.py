"""Finds out whether all ranks reach a point of the program, where a collective would hang if some do not."""

from __future__ import annotations

import time

import torch.distributed as dist

from disttrain_runtime.torch_compat.groups import get_default_store


def wait_for_arrivals(name: str, seconds: float, *, is_certain: bool = False) -> bool:
    """Return whether all ranks have arrived in time. All that arrive get the same answer.

    Args:
        name: Identifies the point, and this visit of it.
        seconds: How long this rank waits.
        is_certain: Whether this rank knows that the others will come.
    """
    key, store = f"disttrain/{name}", get_default_store()
    is_last = is_certain or store.add(f"{key}/ranks", 1) == dist.get_world_size()
    deadline = time.monotonic() + seconds
    while not is_last and not store.check([key]) and time.monotonic() < deadline:
        time.sleep(0.01)
    return bytes(store.compare_set(key, "", str(is_last))) == b"True"
