"""One audit hook (PEP 578) for all features of a rank.

A hook cannot be removed, and each one is called for every event. Each `id()` raises one, and so does hashing a
tensor, so a step has thousands. Most of that cost is the interpreter's, and a hook in C that does nothing has it too.
Add a handler therefore only when a feature needs it. Trainer and Lightning run without the hook.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any

Handler = Callable[[str, tuple[Any, ...]], None]

_handlers: dict[str, list[Handler]] = {}


def add_handler(events: Iterable[str], handler: Handler) -> None:
    """Call `handler` with the name and the arguments of each of these events, after the handlers that they have."""
    is_installed = bool(_handlers)
    for event in events:
        _handlers.setdefault(event, []).append(handler)
    if not is_installed:
        sys.addaudithook(_dispatch)


def set_traceable(is_traceable: bool) -> None:
    """Set whether profilers and debuggers see the handlers of the following events."""
    _dispatch.__cantrace__ = is_traceable  # type: ignore[attr-defined]


def _dispatch(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _handlers:
        try:
            for handler in _handlers[event]:
                handler(event, arguments)
        except Exception as error:  # A handler may run the user's script, whose traceback should not show this frame.
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise
