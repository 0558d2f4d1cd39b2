"""Lets the local jobs of all integration tests share their imports."""

from __future__ import annotations

import pytest

from support.harness import warm_python


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    warm_python.is_enabled = not item.get_closest_marker("cold_start")
