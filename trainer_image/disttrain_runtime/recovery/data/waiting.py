"""Tells whether the state of a dataset that wraps Hugging Face streams can be trusted.

Such a stream renews its state only with its first sample. Until then, it reports where its previous iterator has ended.
A dataset that reads several streams in turn saves that, and would skip the later ones after a recovery. Comparing the
last batches cannot reveal this, because they come from the first stream. No state is therefore taken in that time, and
a recovery reads the data again.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from disttrain_runtime.recovery.data.attributes import find_kept_iterators, list_members
from disttrain_runtime.recovery.data.digests import digest_contents
from disttrain_runtime.recovery.data.epochs import forget_loaded_state, is_hf_stream
from disttrain_runtime.recovery.data.states import has_state


def _list_offsets(state: object) -> Iterator[int]:
    """Yield the shard and the sample that each source in a stream's state has reached."""
    if isinstance(state, dict):
        yield from (state[name] for name in ("shard_idx", "shard_example_idx") if name in state)
        state = list(state.values())
    for part in state if isinstance(state, list) else ():
        yield from _list_offsets(part)


class _Stream:
    """One stream during a pass.

    Args:
        iterator: A running iterator of the stream that the dataset has kept from an earlier pass, or None.
    """

    def __init__(self, stream: Any, iterator: Any) -> None:
        self._stream = stream
        self._get_iterator: Callable[[], Any] = weakref.ref(iterator) if iterator else lambda: None
        self._state = stream._state_dict
        self._has_started = False
        self._loaded_offsets = list(_list_offsets(getattr(stream, "_starting_state_dict", None)))
        self._digest: int | None = digest_contents(self._state)
        """The digest of its state while it waits, or None once it has moved on."""

    def update(self) -> bool:
        """Note whether it has moved on, and return whether it has gone back to its beginning."""
        if (state := self._stream._state_dict) is not self._state:  # Each iterator begins with a new state.
            # After a recovery, one batch may use up a loaded position and start the stream again.
            is_restart = self._has_started or list(_list_offsets(state)) < self._loaded_offsets
            self._state, self._digest, self._has_started = state, None, True
            forget_loaded_state(self._stream)
            return is_restart
        if self._digest is not None and self._digest != digest_contents(self._state):
            self._digest = None
        return False

    def wait(self) -> None:
        """Distrust its state until that changes."""
        self._digest = digest_contents(self._state)

    @property
    def is_outdated(self) -> bool:
        """Whether it may go on from another position than it reports."""
        if self._digest is None or self._get_iterator() is not None:
            return False
        if loaded := getattr(self._stream, "_starting_state_dict", None):
            return digest_contents(loaded) != self._digest
        return set(_list_offsets(self._state)) != {0}


class WrappedStreams:
    """The Hugging Face streams inside a dataset with a state. Create it for each pass, before the first sample."""

    def __init__(self, dataset: object = None) -> None:
        members = list_members(dataset, is_hf_stream) if has_state(dataset) and not is_hf_stream(dataset) else []
        streams = [each for each in members if is_hf_stream(each) and getattr(each, "_state_dict", None)]
        iterators = find_kept_iterators(dataset, inspect.GEN_SUSPENDED) if streams else {}
        self._streams = [_Stream(stream, iterators.get(id(stream))) for stream in streams]

    def update(self) -> None:
        """Call this after each batch."""
        for restarted in [stream for stream in self._streams if stream.update()]:
            for stream in self._streams:
                if stream is not restarted:  # The dataset may have begun another round over all of them.
                    stream.wait()

    @property
    def is_outdated(self) -> bool:
        """Whether the dataset's state may hold a position that is not where a stream will go on."""
        return any(stream.is_outdated for stream in self._streams)
