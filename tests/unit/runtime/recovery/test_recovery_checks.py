"""Tests how the outcomes of the ranks' checks are reported, and which of them end a job."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch

from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.rank.checks import Check, RecoveryChecks

pytestmark = pytest.mark.torch


def test_require_exact_accepts_unchecked_state() -> None:
    group = SoloGroup(0, 1, torch.device("cpu"))
    checks = RecoveryChecks(Mock(), require_exact=True)
    checks.set_restored_step(7)
    checks.add_unchecked("data")
    checks.publish(group)
    checks.add_not_restored("ema")
    with pytest.raises(InexactRecoveryError, match="did not restore ema"):
        checks.publish(group)


def test_partly_lost_state_is_not_listed_as_checked() -> None:
    checks = RecoveryChecks(reporter := Mock(), require_exact=False)
    checks.set_restored_step(7)
    checks.add_not_restored("the position of a second loader", Check.DATA_POSITION)
    checks.add_passed(Check.DATA_POSITION)
    checks.add_passed(Check.WEIGHTS)
    checks.publish(SoloGroup(0, 1, torch.device("cpu")))
    assert reporter.report_recovery.call_args[0][0].checked == ("weights and buffers",)
