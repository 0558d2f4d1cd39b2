"""Thousands of damages, hostile ones among them; `make bench-corruption` makes a hundred thousand."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

from benchmarks.corruption import KINDS, run

pytestmark = pytest.mark.torch


@pytest.mark.more
@pytest.mark.parametrize("kind", KINDS)
def test_of_two_thousand_damaged_checkpoints_none_is_accepted_and_none_stops_the_search(
    tmp_path: Path, kind: str
) -> None:
    """A thousand that one rank wrote, and a thousand of which two ranks wrote a part each."""
    outcomes = run(tmp_path / "job", count=1000, seed=20, kind=kind)
    assert {what for counts in outcomes.values() for what in counts} == {"rejected", "unchanged"}
    assert all(outcomes[name]["rejected"] for name in KINDS[kind] if name != "files added")
    assert set(outcomes["files added"]) == {"unchanged"}
