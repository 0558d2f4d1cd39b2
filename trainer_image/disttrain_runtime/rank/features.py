"""Tracks which features are off, and keeps an error in one from breaking the program.

A feature is off if the user has named it in DISTTRAIN_DISABLE, or from its first error on, which is logged once.
`connection` adds the reasons to the job's status. `disttrain_contract.features` lists the features.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import ParamSpec, TypeVar

from disttrain_contract.features import DISABLE_VARIABLE
from disttrain_runtime.system.patching import DISABLED, Feature

P = ParamSpec("P")
T = TypeVar("T")

ERROR_FILE_VARIABLE = "_DISTTRAIN_ERROR_FILE"
"""Names a file that gets one line of JSON for each suppressed exception. The tests set it."""

_reasons: dict[str, str] = {}
"""Why each feature, or a part of one, has been switched off in this process, by its label."""
_listeners: list[Callable[[], None]] = []


def is_enabled(feature: Feature) -> bool:
    """Return whether the user has left a feature on."""
    return feature not in DISABLED


def switch_off(feature: Feature, reason: str, part: str = "") -> None:
    """Record and log that a feature is off. Only the first call for a feature acts.

    Args:
        feature: The feature.
        reason: The end of the message.
        part: Words that follow the feature's label, such as "for this Trainer". The rest of the feature then stays on.
    """
    if (label := _build_label(feature, part)) in _reasons or feature in DISABLED:
        return
    _reasons[label] = reason
    with suppress(Exception):  # The program may have closed or replaced stderr.
        sys.stderr.write(f"disttrain: {label} is off: {reason}\n")
    for listener in _listeners:
        listener()


def describe_features_off() -> list[str]:
    """Return messages that say which features are off and why, and what a job loses without the disabled ones."""
    reasons = [f"{label} is off: {reason}" for label, reason in _reasons.items()]
    if not DISABLED:
        return reasons
    losses: dict[str, list[str]] = {}
    for feature in DISABLED:
        losses.setdefault(feature.loss, []).append(feature.value)
    consequences = [f"without {', '.join(names)}: {loss}" for loss, names in losses.items()]
    return [f"{DISABLE_VARIABLE} switches off {', '.join(DISABLED)}", *reasons, *consequences]


def add_listener(listener: Callable[[], None]) -> None:
    """Call `listener` whenever a feature is switched off."""
    _listeners.append(listener)


@contextmanager
def guard(feature: Feature, part: str = "") -> Iterator[None]:
    """Switch a feature off if the block raises, and suppress the exception. Never run the program's code inside."""
    try:
        yield
    except Exception as error:
        _handle_error(feature, error, part)


def guarded(feature: Feature) -> Callable[[Callable[P, T]], Callable[P, T | None]]:
    """Decorate a function so that an error switches the feature off. While it is off, calls return None at once."""
    label = feature.label

    def decorate(function: Callable[P, T]) -> Callable[P, T | None]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T | None:
            if label not in _reasons and feature not in DISABLED:
                try:
                    return function(*args, **kwargs)
                except Exception as error:
                    _handle_error(feature, error)
            return None

        return call

    return decorate


def _build_label(feature: Feature, part: str) -> str:
    return f"{feature.label} {part}".rstrip()


def _handle_error(feature: Feature, error: Exception, part: str = "") -> None:
    if type(error).__name__ == "PeerGoneError":  # A failed peer is no fault of the feature. Importing it is slow.
        raise error
    reason = _describe_error(error)
    switch_off(feature, reason, part)
    if path := os.environ.get(ERROR_FILE_VARIABLE):
        with suppress(Exception), open(path, "a") as file:  # noqa: PTH123 - Every process would import pathlib.
            import json
            import traceback

            label = _build_label(feature, part)
            file.write(json.dumps(f"{label} is off: {reason}\n{''.join(traceback.format_exception(error))}") + "\n")


def _describe_error(error: Exception) -> str:
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    location = f" ({frame.tb_frame.f_code.co_filename.rpartition('/')[2]}:{frame.tb_lineno})" if frame else ""
    first_line = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {first_line}{location}"
