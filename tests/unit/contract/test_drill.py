"""Tests for the drill marker annotation."""

from __future__ import annotations

import pytest

from disttrain_contract.drill import DrillMarker, Fault, parse_drill_marker


def test_marker_round_trip() -> None:
    marker = DrillMarker(Fault.EVICT, 3, "mnist-1")
    assert parse_drill_marker(marker.encode()) == marker


@pytest.mark.parametrize(
    "text",
    ["[" * 5000, None, "", "kill-rank", "[]", "{}", "7", '{"fault":"meteor","incarnation":1,"pod":"a"}',
     '{"fault":"evict","incarnation":"1","pod":"a"}', '{"fault":"evict","incarnation":true,"pod":"a"}',
     '{"fault":"evict","incarnation":1,"pod":null}'],
)  # fmt: skip
def test_invalid_marker_is_ignored(text: str | None) -> None:
    assert parse_drill_marker(text) is None
