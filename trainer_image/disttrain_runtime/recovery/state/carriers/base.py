"""`Carrier`: the interface through which `StateTracker` reads and writes every entry, whatever is behind it.

The key of an entry is the path of an object followed by its carrier's suffix, or a scope and a variable. Stored states
have these keys, so they must not change.
"""

from __future__ import annotations

import operator
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.tracking.classes import is_buffer, is_service
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder, EncodingError
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import is_handle

Decode = Callable[[str, Encoded], Any]
_RANDOM_NAME = re.compile(r"Random|R[nN][gG]|^(Bit)?Generator$|^(PCG64|MT19937|Philox|SFC64)|SeedSequence")


class LostEntryError(Exception):
    """An entry cannot be read. The message gives the cause, and `kind` says how much that matters."""

    def __init__(self, cause: str, kind: Deviation) -> None:
        super().__init__(cause)
        self.kind = kind


class Carrier(ABC):
    """Finds, reads and writes the entries of one kind. Create it before the first step.

    Attributes:
        suffix: Follows the path of an object in the key of its entry.
        part: What an entry has of its object, for a message. It is empty for the whole object.
        changed: The keys of the entries so far, if they are the same again after a load.
    """

    suffix = ""
    part = ""

    def __init__(self, graph: ObjectGraph) -> None:
        self._graph = graph
        self.changed: set[str] = set()
        self._num_reviews = 0
        self._undo: dict[str, Any] = {}
        """The initial values of the entries that have changed before the first step, to which a load returns."""

    def takes(self, key: str) -> bool:
        """Return whether this carrier reads and writes an entry."""
        return key.endswith(self.suffix)

    def get_value(self, key: str) -> Any:
        """Return the object that an entry stands for now."""
        return self._graph.objects[key.removesuffix(self.suffix)]

    def begin_review(self, num_reviews: int) -> None:
        """Note the number of sync points so far. Nothing can be loaded afterward."""
        self._num_reviews, self._undo = num_reviews, {}

    def find_changes(self, *, is_full: bool, is_deep: bool) -> None:  # noqa: B027 - some carriers watch nothing
        """Add an entry for everything that has changed for the first time. See `StateTracker.find_changes`."""

    def list_keys(self, *, abridge: bool) -> Iterable[str]:
        """Return the keys of the entries to read now. `abridge` allows leaving out large ones."""
        return self.changed

    @abstractmethod
    def read(self, key: str, encoder: Encoder) -> Encoded | None:
        """Return an entry without copying its tensors, or None if each process has its own.

        Raises:
            LostEntryError: It cannot be copied.
        """

    @abstractmethod
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        """Put the result of another process's `read` in place.

        Raises:
            LookupError, TypeError, ValueError, AttributeError: It does not fit this process.
        """

    def reset(self) -> None:  # noqa: B027 - most carriers write all that they have changed
        """Undo the changes of this process before a load."""

    def _mark_changed(self, key: str, initial: Any) -> None:
        self.changed.add(key)
        if not self._num_reviews:
            self._undo[key] = initial


def raise_if_lost(value: Any, error: EncodingError, *, is_script: bool) -> None:
    """Raise `LostEntryError` for a value that cannot be encoded, unless a library will create it again."""
    if not is_script and (error.is_resource or is_exhausted(value)):
        return
    kind = classify_part(error.cls) if type(value) is error.cls else Deviation.INCOMPLETE
    if is_service(type(value)) and not (is_buffer(type(value)) or error.holds_data):
        kind = Deviation.REPORTING
    elif is_handle(value):  # Its data is outside the process, but it may have a position there.
        kind = Deviation.UNCERTAIN
    raise LostEntryError(f"a {error} cannot be copied", kind)


def classify_part(cls: type) -> Deviation:
    """Return the kind of the loss of an object that cannot be copied."""
    return Deviation.RANDOM if _RANDOM_NAME.search(cls.__name__) else Deviation.INCOMPLETE


def is_exhausted(value: object) -> bool:
    """Return whether a value is a built-in iterator with no items left, which its owner must replace before any use."""
    return type(value).__module__ == "builtins" and hasattr(value, "__next__") and not operator.length_hint(value, 1)
