"""Mark the cases that only `make test-all` runs, and skip those whose tools are missing."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any, NoReturn

import pytest


def slow(*cases: Any) -> list[Any]:
    """Mark these cases of a unit test as `slow`."""
    return [pytest.param(*(c if isinstance(c, tuple) else (c,)), marks=pytest.mark.slow) for c in cases]


def slow_after_first(cases: Iterable[Any]) -> list[Any]:
    """Return all cases of a unit test, marking as `slow` all but the first."""
    first, *others = cases
    return [first, *slow(*others)]


def skip_unless_ci(reason: str) -> NoReturn:
    """Skip a test whose tools are missing. With the variable CI set, fail instead."""
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)
