"""What the record of the last updates puts into a saved state."""

from unittest.mock import MagicMock

import pytest

from disttrain_runtime.rank import privacy
from disttrain_runtime.recovery.checks.resize_proof import ResizeProof

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("is_private", [False, True])
def test_losses_of_a_private_script_are_not_saved(monkeypatch, is_private):
    monkeypatch.setattr(privacy, "is_private_script", is_private)
    proof = ResizeProof(MagicMock(), MagicMock(obstacle=""))
    proof.end_update(1.25, 3.5, 0.01, None, is_last=False)
    record = proof.save([])
    assert ["1.25" in record, "3.5" in record, "0.01" in record] == [not is_private, not is_private, True]
