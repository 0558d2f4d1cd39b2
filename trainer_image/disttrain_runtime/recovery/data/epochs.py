"""Keeps the epoch of a Hugging Face `IterableDataset` as the script has set it.

Until its first sample, such a stream reports the state of its previous pass. Since datasets 5.3, loading that state
also returns the stream to the previous epoch, and so to another order.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from disttrain_runtime.recovery.data.attributes import list_reachable


def _find_streams(root: object) -> list[Any]:
    kind = getattr(sys.modules.get("datasets.iterable_dataset"), "IterableDataset", None)
    return [value for value in list_reachable(root) if issubclass(type(value), kind)] if kind else []


class StreamEpochs:
    """The present epochs of the streams that a loader reads."""

    def __init__(self, loader: object) -> None:
        self._epochs = [(stream, stream.epoch) for stream in _find_streams(loader)]

    def restore(self) -> None:
        """Undo what loading a state has done to them."""
        for stream, epoch in self._epochs:
            stream.set_epoch(epoch)


@contextmanager
def ignore_stream_states(dataset: object) -> Iterator[None]:
    """Let the streams in a dataset ignore `load_state_dict`. They need no state to begin a pass.

    Putting the epoch back afterward would be too late, because all workers share it.
    """
    streams = _find_streams(dataset)
    for stream in streams:
        stream.load_state_dict = lambda state_dict: None
    try:
        yield
    finally:
        for stream in streams:
            del stream.load_state_dict
