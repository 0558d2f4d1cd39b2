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
from contextlib import suppress
from functools import partial
from typing import Any

from disttrain_runtime.recovery.data.attributes import find_kept_iterators, list_parts
from disttrain_runtime.recovery.data.digests import digest_contents
from disttrain_runtime.recovery.data.epochs import forget_loaded_state, is_hf_stream, reports_loaded_state
from disttrain_runtime.recovery.data.states import has_collective_state, has_state
from disttrain_runtime.system.patching import Feature, Patch, Scope

_STATE_DICT = Patch("datasets:IterableDataset.state_dict", feature=Feature.RECOVERY, scope=Scope.BLOCK)


def _list_offsets(state: object) -> Iterator[tuple[int, int]]:
    """Yield the shard, and the sample in it, that each source in a stream's state has reached."""
    if isinstance(state, dict):
        if "shard_example_idx" in state:
            yield state["shard_idx"], state["shard_example_idx"]
        state = [value for name, value in state.items() if not str(name).startswith("previous_state")]
    for part in state if isinstance(state, list) else ():
        yield from _list_offsets(part)


def _is_unfinished(state: object) -> bool:
    """Return whether a stream's state shows that it has not ended. With `take`, it can end in the middle of a shard."""
    return any(sample for _, sample in _list_offsets(state)) and "TakeExamplesIterable" not in repr(state)


def _ends_search(value: object) -> bool:
    return type(value) is partial or is_hf_stream(value)


class _Stream:
    """One stream during a pass.

    Args:
        iterator: A running iterator of the stream that the dataset has kept from an earlier pass, or None.
    """

    def __init__(self, stream: Any, iterator: Any) -> None:
        self._stream = stream
        self._get_iterator: Callable[[], Any] = weakref.ref(iterator) if iterator else lambda: None
        self._begin()

    def _begin(self) -> None:
        self._state = self._stream._state_dict
        self._has_started = False
        self._loaded_offsets = list(_list_offsets(getattr(self._stream, "_starting_state_dict", None)))
        self._digest: int | None = digest_contents(self._state)
        """The digest of its state while it waits, or None once it has moved on."""

    def update(self) -> bool:
        """Note whether it has moved on, and return whether it has gone back to its beginning."""
        if (state := self._stream._state_dict) is self._state:
            if self._digest is not None and self._digest != digest_contents(state):
                self._digest = None
            return False
        if reports_loaded_state(self._stream):  # The dataset has applied its own state only in `__iter__`.
            self._begin()
            return False
        # Each iterator begins with a new state. After a recovery, one batch may use up the first iterator.
        is_restart = self._has_started or list(_list_offsets(state)) < self._loaded_offsets
        self._state, self._digest, self._has_started = state, None, True
        if is_restart:
            self._loaded_offsets = []
        forget_loaded_state(self._stream)
        return is_restart

    def wait_if_ended(self) -> None:
        """Distrust its state until that changes, unless it is known to have more samples."""
        # An iterator that has begun at a loaded state does not update its offsets, so it may have ended unnoticed.
        if self._loaded_offsets or not _is_unfinished(self._state):
            self._digest = digest_contents(self._state)

    @property
    def is_outdated(self) -> bool:
        """Whether it may go on from another position than it reports."""
        if self._digest is None or self._get_iterator() is not None:
            return False
        if loaded := getattr(self._stream, "_starting_state_dict", None):
            return digest_contents(loaded) != self._digest
        return set(_list_offsets(self._state)) != {(0, 0)}

    def is_saved_by(self, dataset: Any) -> bool:
        """Return whether a dataset asks for its state. A dataset may also hold a stream that it does not read."""
        calls: list[None] = []

        def build_spy(original: Callable[[], Any]) -> Callable[[], Any]:
            def state_dict() -> Any:
                calls.append(None)
                return original()

            return state_dict

        with suppress(Exception), _STATE_DICT.replace(build_spy, owner=self._stream):
            dataset.state_dict()
            return bool(calls)
        return True


class WrappedStreams:
    """The Hugging Face streams inside a dataset with a state. Create it for each pass, before the first sample.

    Attributes:
        is_outdated: Whether the dataset's state may hold a position that is not where a stream will go on.
    """

    def __init__(self, dataset: object = None) -> None:
        is_wrapper = has_state(dataset) and not (is_hf_stream(dataset) or has_collective_state(dataset))
        members = list_parts(dataset, _ends_search).values() if is_wrapper else ()
        streams = [each for each in members if is_hf_stream(each) and getattr(each, "_state_dict", None)]
        iterators = find_kept_iterators(dataset, inspect.GEN_SUSPENDED) if streams else {}
        self._dataset = dataset if streams else None
        self._streams = [_Stream(stream, iterators.get(id(stream))) for stream in streams]
        self._is_saved: dict[_Stream, bool] = {}
        self.is_outdated = False

    def update(self) -> None:
        """Call this after each batch."""
        restarted = [stream for stream in self._streams if stream.update()]
        for stream in self._streams if restarted else ():
            if restarted != [stream]:  # The dataset may have begun another round over all of them.
                stream.wait_if_ended()
        outdated = [stream for stream in self._streams if stream.is_outdated]
        for stream in outdated:
            if stream not in self._is_saved:
                self._is_saved[stream] = stream.is_saved_by(self._dataset)
        self.is_outdated = any(self._is_saved[stream] for stream in outdated)
