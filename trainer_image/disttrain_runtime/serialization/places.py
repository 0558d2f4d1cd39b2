"""Names the device of a saved tensor in a way that holds for the next process and for the replicas of a rank.

A place is False for the CPU and True for the GPU on which the rank trains. A rank may also use further GPUs, as with
`device_map="auto"`. The one that is n positions after its own has the place n + 1.
"""

from __future__ import annotations

import torch

Place = int
_own_index: int | None = None


def set_own_device(device: torch.device) -> None:
    """Record the device on which this rank trains. A script need not make it the current one."""
    global _own_index
    _own_index = device.index if device.type == "cuda" else None


def describe_place(device: torch.device) -> Place:
    """Return the place of a device. A GPU without an index counts as the rank's own."""
    if device.type != "cuda" or device.index is None:
        return device.type != "cpu"
    distance = device.index - _get_own_index()
    return distance % max(1, torch.cuda.device_count()) + 1 if distance else True


def find_device(place: Place) -> torch.device:
    """Invert `describe_place`. Without a GPU, every place is the CPU."""
    if not place or not torch.cuda.is_available():
        return torch.device("cpu")
    return torch.device("cuda", (_get_own_index() + place - 1) % torch.cuda.device_count())


def _get_own_index() -> int:
    if _own_index is not None:
        return _own_index
    # A script may name a GPU in a process that cannot use one, such as a forked data loader worker.
    return torch.cuda.current_device() if torch.cuda.is_initialized() else 0  # type: ignore[no-untyped-call]
