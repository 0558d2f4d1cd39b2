"""Tests when a claim is expanded, and by how much."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_operator.core.actions import ExpandClaim
from disttrain_operator.core.lifecycle.expansion import expand_claim
from disttrain_operator.core.model import Claim, ObservedJob
from support.snapshots import make_checkpoint, make_job, running


@pytest.mark.parametrize(
    ("checkpoint", "limit", "is_expandable", "size"),
    [(1, 99, True, 0), (3, 99, True, 20), (8, 99, True, 40), (8, 15, True, 15), (8, 10, True, 0), (8, 99, False, 0)],
)
def test_new_size_in_gibibytes(checkpoint: int, limit: int, is_expandable: bool, size: int) -> None:
    status = replace(running(), checkpoint=replace(make_checkpoint(5), bytes=checkpoint << 30))
    claim = Claim(name="data", capacity_bytes=10 << 30, is_expandable=is_expandable)
    observed = ObservedJob(job=make_job(status=status), claim=claim, max_claim_bytes=limit << 30)
    assert expand_claim(observed) == ([ExpandClaim("data", size << 30)] if size else [])
