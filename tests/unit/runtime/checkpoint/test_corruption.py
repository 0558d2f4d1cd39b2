"""Random and malicious damage to checkpoints."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

from support.scenarios.corruption import KINDS, run

pytestmark = pytest.mark.torch


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_damaged_checkpoints_are_never_accepted(tmp_path: Path, kind: str) -> None:
    outcomes = run(tmp_path / "job", count=600, seed=20, kind=kind)
    assert {what for counts in outcomes.values() for what in counts} - {"none usable"} == {"rejected", "unchanged"}
    assert all(set(outcomes[name]) != {"unchanged"} for name in KINDS[kind].corruptions if name != "files added")
    assert set(outcomes["files added"]) == {"unchanged"}
