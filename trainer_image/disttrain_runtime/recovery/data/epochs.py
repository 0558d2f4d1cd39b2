"""Keeps a Hugging Face `IterableDataset` from returning to an earlier epoch than the script has set.

Until its first sample, such a stream reports the state of its previous pass. Since datasets 5.3, loading that state
also sets the previous epoch, so the stream would have another order or be exhausted.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from typing import Any

from torch.utils.weak import WeakIdKeyDictionary

from disttrain_runtime.recovery.data.attributes import list_parts
from disttrain_runtime.system.patching import Feature, Patch, Scope

_LOAD_STATE = Patch("datasets:IterableDataset.load_state_dict", feature=Feature.RECOVERY, scope=Scope.BLOCK)
_loaded: MutableMapping[Any, tuple[object, object]] = WeakIdKeyDictionary()
"""The state that a recovery has given to each stream, and the copy that the stream reports until it starts."""


def is_hf_stream(value: object) -> bool:
    """Return whether this is an `IterableDataset` of Hugging Face."""
    return issubclass(type(value), getattr(sys.modules.get("datasets.iterable_dataset"), "IterableDataset", ()))


def find_streams(root: object) -> list[Any]:
    """Return the streams of Hugging Face in a loader or a dataset."""
    return list(filter(is_hf_stream, list_parts(root).values())) if "datasets" in sys.modules else []


def _load_unless_outdated(stream: Any, state_dict: Mapping[str, Any]) -> None:
    if state_dict.get("epoch", stream.epoch) >= stream.epoch:
        type(stream).load_state_dict(stream, state_dict)
        # It would report another state until its first sample, which a second recovery would then load.
        stream._state_dict = deepcopy(state_dict)
        _loaded[stream] = state_dict, stream._state_dict


def reports_loaded_state(stream: Any) -> bool:
    """Return whether a stream has not started since a recovery has given it a state."""
    return stream in _loaded and _loaded[stream][1] is stream._state_dict


def forget_loaded_state(stream: Any) -> None:
    """Call this once a stream has started. With datasets 4, it would start every later iterator at the loaded state."""
    if stream in _loaded and _loaded.pop(stream)[0] is getattr(stream, "_starting_state_dict", None):
        stream._starting_state_dict = None


def _build_load(original: Any) -> partial[None]:
    """Return a function that can be pickled with the stream, unlike the wrapper of a patch."""
    return original if isinstance(original, partial) else partial(_load_unless_outdated, original.__self__)


@contextmanager
def ignore_outdated_states(root: object) -> Iterator[None]:
    """Let the streams in a loader or a dataset ignore the state of an earlier epoch, also in workers that start now.

    Putting the epoch back afterward would be too late, because all workers share it.
    """
    with ExitStack() as stack:
        for stream in find_streams(root):
            stack.enter_context(_LOAD_STATE.replace(_build_load, owner=stream))
        yield
