"""Tests which outcomes of a rank's checks end a job that requires exact recovery."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.rank.checks import RecoveryChecks

pytestmark = pytest.mark.torch


def test_require_exact_accepts_unchecked_state() -> None:
    group = Mock(is_rank_zero=True, all_gather_bytes=lambda own: [own])
    checks = RecoveryChecks(Mock(), require_exact=True)
    checks.set_restored_step(7)
    checks.add_unchecked("data")
    checks.publish(group)
    checks.add_not_restored("ema")
    with pytest.raises(InexactRecoveryError, match="did not restore ema"):
        checks.publish(group)
