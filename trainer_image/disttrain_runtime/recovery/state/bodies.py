"""`Bodies` is the carrier of last resort, for an object of the set-up whose changes `Comparison` has found.

It uses the state that a class gives to pickle, if that is plain data, a writable buffer, or the rows of a small frame.
All are written into the object that the next process has at the same place, so the stored data names no code.
"""

from __future__ import annotations

import contextvars
import re
from contextlib import suppress
from typing import Any

import torch

from disttrain_runtime.recovery.state.places import Place
from disttrain_runtime.recovery.state.rank_state import from_bytes, to_bytes
from disttrain_runtime.recovery.state.reading import find_native_base, find_summary
from disttrain_runtime.recovery.tracking import tables
from disttrain_runtime.recovery.tracking.classes import has_native_state, has_pickle_state
from disttrain_runtime.recovery.tracking.contents import read_contents
from disttrain_runtime.recovery.tracking.decoding import Decoder
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder
from disttrain_runtime.recovery.tracking.graph import ObjectGraph

_NUMBERS_FORMAT = re.compile(r"(:[^:]*:|[-@=<>!?T{}(),\dbBhHiIlLqQefdx])*")
"""The format of a buffer without addresses, and without characters, which may be a secret."""


class Bodies:
    """Reads and writes the bodies of places. Their states refer to the objects in `graph` by their paths."""

    def __init__(self, graph: ObjectGraph, device: torch.device) -> None:
        self._graph = graph
        self._device = device
        self._refused: set[Place] = set()
        self._summarized: dict[Place, tuple[str, Encoded]] = {}
        """The last digest and state of each object that has a summary, because its state takes long to read."""

    def takes(self, place: Place) -> bool:
        """Return whether a body can be carried, as far as that is known without reading it."""
        if place in self._refused:
            return False
        if tables.is_frame(place.value):
            return self._graph.tables.is_small(place.value)
        if _has_state(cls := type(place.value)):
            # The metaclass of a binding such as pybind11 lets `__setstate__` only construct an object.
            return type(cls).__module__ in ("builtins", "abc")
        if place.is_own:  # A library may keep addresses or scratch space in its own buffers.
            with suppress(TypeError, ValueError, BufferError), memoryview(place.value) as view:
                return not view.readonly and view.c_contiguous and bool(_NUMBERS_FORMAT.fullmatch(view.format))
        return place.is_own and cls is contextvars.ContextVar

    def read(self, place: Place, digest: str) -> Encoded | None:
        """Return the body that has this digest, or None if it turns out that it cannot be carried."""
        if (last := self._summarized.get(place)) and last[0] == digest:
            return last[1]
        try:
            read = self._graph.tables.describe if tables.is_frame(place.value) else _read_state
            encoded = Encoder(self._graph, read_contents).encode(_name(place), read(place.value))
        except Exception:  # An object may refuse in any way.
            self._refused.add(place)
            return None
        if find_summary(type(place.value)):
            self._summarized[place] = digest, encoded
        return encoded

    def write(self, place: Place, encoded: Encoded) -> None:
        """Put the result of another process's `read` in place. The object may refuse it with any error."""
        value, state = place.value, Decoder(self._graph, self._device).decode(_name(place), encoded)
        if tables.is_frame(value):
            tables.replace_rows(value, self._graph.tables.build(*state))
        elif _has_state(type(value)):
            value.__setstate__(state)
        elif type(value) is contextvars.ContextVar:
            value.set(state)
        else:
            with memoryview(value) as view:
                view.cast("B")[:] = to_bytes(state)


def _name(place: Place) -> str:
    """Return the name by which a credential is recognized."""
    return f"{place.path}.{place.value.name}" if type(place.value) is contextvars.ContextVar else place.path


def _has_state(cls: type) -> bool:
    return has_native_state(cls) if find_native_base(cls) else has_pickle_state(cls)


def _read_state(value: Any) -> Any:
    if type(value) is contextvars.ContextVar:
        return value.get()
    if not _has_state(type(value)):
        return from_bytes(bytes(memoryview(value)))
    if type(state := value.__getstate__()) is dict and not has_native_state(type(value)):
        raise ValueError("these are its attributes without a handle, which loading them would close")
    return state
