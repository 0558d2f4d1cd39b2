"""Fixtures for tests that run a rank inside the pytest process."""

from __future__ import annotations

import gc
import signal
import sys
from collections.abc import Iterator

import pytest


@pytest.fixture
def restore_signal_handlers() -> Iterator[None]:
    """Undo the changes that a rank makes to the handlers of SIGTERM and SIGCHLD."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGCHLD)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler or signal.SIG_DFL)


@pytest.fixture(autouse=True)
def _freeze_objects() -> None:
    """Each rank lists all objects of the process. As in the fork server, the objects of imports are left out."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def without_library_search(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep ranks from searching the modules of all unit tests. `test_library_generators.py` tests that search."""
    if module := sys.modules.get("disttrain_runtime.recovery.tracking.library_generators"):  # It imports torch.
        monkeypatch.setattr(module, "find_generators", lambda ignored: [])
