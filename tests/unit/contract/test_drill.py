from __future__ import annotations

import pytest

from disttrain_contract.drill import DrillMarker, Fault, parse_drill_marker


def test_what_is_announced_is_read() -> None:
    told = DrillMarker(Fault.EVICT, 3, "mnist-1")
    assert parse_drill_marker(told.encode()) == told


@pytest.mark.parametrize(
    "text",
    ["[" * 5000, None, "", "kill-rank", "[]", "{}", "7", '{"fault":"meteor","incarnation":1,"pod":"a"}',
     '{"fault":"evict","incarnation":"1","pod":"a"}', '{"fault":"evict","incarnation":true,"pod":"a"}',
     '{"fault":"evict","incarnation":1,"pod":null}'],
)  # fmt: skip
def test_what_anybody_else_has_written_is_no_announcement(text: str | None) -> None:
    assert parse_drill_marker(text) is None
