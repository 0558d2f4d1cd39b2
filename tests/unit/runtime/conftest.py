"""Fixtures for tests that run a rank inside the pytest process."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest


@pytest.fixture
def restore_signal_handlers() -> Iterator[None]:
    """Undo the changes that a rank makes to the handlers of SIGTERM and SIGCHLD."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGCHLD)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler or signal.SIG_DFL)
