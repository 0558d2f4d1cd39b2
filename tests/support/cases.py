"""Mark the cases of a parametrized test that only `make test-all` runs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest


def more(*cases: Any) -> list[Any]:
    """Mark these cases as `more`."""
    return [pytest.param(*(c if isinstance(c, tuple) else (c,)), marks=pytest.mark.more) for c in cases]


def chosen(cases: Iterable[Any], *always: Any) -> list[Any]:
    """Return all cases, marking as `more` those that are not in `always`."""
    return [case if case in always else more(case)[0] for case in cases]
