"""The systems of the recovery benchmark can report missing requirements without starting anything."""

import pytest

from benchmarks.recovery.systems.base import System
from benchmarks.recovery.systems.torchft import Torchft
from benchmarks.recovery.systems.torchrun import Torchrun


@pytest.mark.parametrize("system", [Torchrun(["train.py"]), Torchft(["train.py"])], ids=lambda system: system.name)
def test_missing_requirement_is_none_or_a_message(system: System) -> None:
    reason = system.find_missing_requirement()
    assert reason is None or reason.strip()
