"""Keeps an error in the instrumentation from breaking the program.

The error is logged once, the feature is switched off, and `connection` adds the reason to the job's status.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

ERROR_FILE_VARIABLE = "_DISTTRAIN_ERROR_FILE"
"""Names a file that gets one line of JSON for each suppressed exception. The tests set it."""

_reasons: dict[str, str] = {}
"""Why each feature is off."""
_listeners: list[Callable[[], None]] = []


def switch_off(feature: str, reason: str) -> None:
    """Record and log that a feature is off. Only the first call for a feature acts."""
    if feature in _reasons:
        return
    _reasons[feature] = reason
    with suppress(Exception):  # The program may have closed or replaced stderr.
        sys.stderr.write(f"disttrain: {feature} is off: {reason}\n")
    for listener in _listeners:
        listener()


def describe_features_off() -> list[str]:
    """Return one sentence for each feature that is off."""
    return [f"{feature} is off: {reason}" for feature, reason in _reasons.items()]


def add_listener(listener: Callable[[], None]) -> None:
    """Call `listener` whenever a feature is switched off."""
    _listeners.append(listener)


@contextmanager
def guard(feature: str) -> Iterator[None]:
    """Switch a feature off if the block raises, and suppress the exception. Never run the program's code inside."""
    try:
        yield
    except Exception as error:
        _handle_error(feature, error)


def guarded(feature: str) -> Callable[[Callable[P, T]], Callable[P, T | None]]:
    """Decorate a function so that an error switches the feature off. From then on, calls return None at once."""

    def decorate(function: Callable[P, T]) -> Callable[P, T | None]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T | None:
            if feature not in _reasons:
                try:
                    return function(*args, **kwargs)
                except Exception as error:
                    _handle_error(feature, error)
            return None

        return call

    return decorate


def _handle_error(feature: str, error: Exception) -> None:
    if type(error).__name__ == "PeerGoneError":  # Reading a tensor raises it after an abort. Importing it is slow.
        raise error
    reason = _describe_error(error)
    switch_off(feature, reason)
    if path := os.environ.get(ERROR_FILE_VARIABLE):
        with suppress(Exception), open(path, "a") as file:  # noqa: PTH123 - Every process would import pathlib.
            import json
            import traceback

            file.write(json.dumps(f"{feature} is off: {reason}\n{''.join(traceback.format_exception(error))}") + "\n")


def _describe_error(error: Exception) -> str:
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    location = f" ({frame.tb_frame.f_code.co_filename.rpartition('/')[2]}:{frame.tb_lineno})" if frame else ""
    first_line = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {first_line}{location}"
