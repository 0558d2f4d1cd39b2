"""Keeps a Hugging Face `IterableDataset` from returning to an earlier epoch than the script has set.

Until its first sample, such a stream reports the state of its previous pass. Since datasets 5.3, loading that state
also sets the previous epoch, so the stream would have another order or be exhausted.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from disttrain_runtime.recovery.data.attributes import list_reachable
from disttrain_runtime.system.patching import Feature, Patch, Scope

_LOAD_STATE = Patch("datasets:IterableDataset.load_state_dict", feature=Feature.RECOVERY, scope=Scope.BLOCK)


def _find_streams(root: object) -> list[Any]:
    kind = getattr(sys.modules.get("datasets.iterable_dataset"), "IterableDataset", None)
    return [value for value in list_reachable(root) if issubclass(type(value), kind)] if kind else []


class StreamEpochs:
    """The present epochs of the streams that a loader reads."""

    def __init__(self, loader: object) -> None:
        self._epochs = [(stream, stream.epoch) for stream in _find_streams(loader)]

    def restore(self) -> None:
        """Undo what loading or reading has done to them since."""
        for stream, epoch in self._epochs:
            stream.set_epoch(epoch)


def _load_unless_outdated(stream: Any, state_dict: Mapping[str, Any]) -> None:
    if state_dict.get("epoch", stream.epoch) >= stream.epoch:
        type(stream).load_state_dict(stream, state_dict)


def _build_load(original: Any) -> partial[None]:
    """Return a function that can be pickled with the stream, unlike the wrapper of a patch."""
    return original if isinstance(original, partial) else partial(_load_unless_outdated, original.__self__)


@contextmanager
def ignore_outdated_states(root: object) -> Iterator[None]:
    """Let the streams in a loader or a dataset ignore the state of an earlier epoch, also in workers that start now.

    Putting the epoch back afterward would be too late, because all workers share it.
    """
    with ExitStack() as stack:
        for stream in _find_streams(root):
            stack.enter_context(_LOAD_STATE.replace(_build_load, owner=stream))
        yield
