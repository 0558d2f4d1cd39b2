"""Tests which outcomes of a rank's checks outlast a process group."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from disttrain_contract.messages import RecoveryReport
from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.rank.checks import Check, RecoveryChecks

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("step", "keeps_state", "expected"),
    [
        (7, True, RecoveryReport(step=8, not_restored=("ema",), unchecked=("data",))),
        (7, False, RecoveryReport(step=8)),
        (0, True, RecoveryReport(step=8)),
    ],
)
def test_survivor_keeps_findings_of_earlier_restore(step: int, keeps_state: bool, expected: RecoveryReport) -> None:
    reporter = Mock()
    checks = RecoveryChecks(reporter, require_exact=False)
    checks.set_restored_step(step)
    checks.add_passed(Check.WEIGHTS)
    checks.add_not_restored("ema")
    checks.add_unchecked("data")
    checks.reset(keeps_state=keeps_state)
    checks.set_restored_step(8)
    checks.publish(Mock(is_rank_zero=True, all_gather_bytes=lambda own: [own]))
    reporter.report_recovery.assert_called_once_with(expected)


def test_require_exact_accepts_unchecked_state() -> None:
    group = Mock(is_rank_zero=True, all_gather_bytes=lambda own: [own])
    checks = RecoveryChecks(Mock(), require_exact=True)
    checks.set_restored_step(7)
    checks.add_unchecked("data")
    checks.publish(group)
    checks.add_not_restored("ema")
    with pytest.raises(InexactRecoveryError, match="did not restore ema"):
        checks.publish(group)
