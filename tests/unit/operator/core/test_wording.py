"""Tests how long texts are shortened for the status."""

from __future__ import annotations

import pytest

from disttrain_operator.core.wording import keep_last_lines


@pytest.mark.parametrize(("limit", "kept"), [(12, "main\ntrain\n"), (9, "train\n"), (6, "train\n"), (3, "in\n")])
def test_keep_last_lines(limit: int, kept: str) -> None:
    assert keep_last_lines("main\ntrain\n", limit) == kept


def test_long_message_before_a_blank_line_is_kept() -> None:
    assert keep_last_lines("main\nValueError: bad sample\n\n", 12) == "bad sample\n\n"
