"""The functions that rewritten code calls."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from types import FrameType, GeneratorType, TracebackType
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


class LoopDriver(Protocol):
    """Protects the loops of one training call."""

    def iterate(self, loop: Loop, iterable: Iterable[Any]) -> Iterator[Any]:
        """Yield the items of a `for`."""

    def begin_iteration(self, loop: Loop) -> bool:
        """Handle the start of an iteration of a `while`, and return whether to go on to its condition."""

    def leave(self, loop: Loop, error: BaseException | None) -> None:
        """Handle the end of a loop."""


find_driver: Callable[[Loop], LoopDriver | None] = lambda _: None  # noqa: E731 - the integration replaces it
advance: Callable[..., Any] = lambda next_, _, *arguments: next_(*arguments)  # noqa: E731 - likewise
"""Takes the place of `next(name)`, and gets `next`, the text of the name and the arguments."""
is_compiling: Callable[[], bool] = lambda: False  # noqa: E731 - likewise


def advance_generator(next_: Callable[..., Any], text: str, iterator: Any, *default: Any) -> Any:
    """Take the place of `next(name)` in a file without training loops, which may have a model that is compiled."""
    if is_compiling() or type(iterator) is not GeneratorType:
        return next_(iterator, *default)
    return advance(next_, text, iterator, *default)


class Loop:
    """One execution of a loop that may train.

    Attributes:
        key: Identifies the statement by the structure of the loops in its function, which most edits keep.
        line: The line of the statement.
        target: The text between `for` and `in`.
        assigned: The variables that the loop assigns to.
        can_skip: Whether the code after the loop always follows it, so that a finished loop need not run again.
        frame: The frame that runs the loop.
        is_reentered: Whether a `while` continues an iteration, so that its condition does not count.
        is_exhausted: Whether the loop has reached its end, instead of being left by `break` or `return`.
    """

    def __init__(self, key: str, line: int, target: str, assigned: tuple[str, ...], can_skip: bool) -> None:
        self.key = key
        self.line = line
        self.target = target
        self.assigned = assigned
        self.can_skip = can_skip
        self.frame: FrameType = sys._getframe(1)
        self.is_reentered = self.is_exhausted = False
        self._driver: LoopDriver | None = None

    def __enter__(self) -> Loop:
        self._driver = find_driver(self)
        return self

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        driver, self._driver = self._driver, None
        try:
            if driver is not None:
                driver.leave(self, error)
        finally:
            del self.frame  # The frame refers to this object, and its variables must be freed when it returns.

    def iterate(self, iterable: Iterable[T]) -> Iterable[T]:
        """Return the iterable that the `for` iterates over."""
        return iterable if self._driver is None else self._driver.iterate(self, iterable)

    def begin_iteration(self) -> bool:
        """Return whether the `while` goes on."""
        return self._driver is None or self._driver.begin_iteration(self)
