"""The setting for tests reaches the limits of the agent and of the operator."""

from __future__ import annotations

import os
import subprocess
import sys

from disttrain_contract.time_limits import TIME_SCALE_VARIABLE

PRINT_LIMITS = """
from disttrain_operator.core.diagnosis.findings import LONG_PAUSE
from disttrain_operator.parsing.observe_spec import DEFAULT_EVERY_SECONDS
from disttrain_runtime.agent.watchdog.detection import BUSY_SECONDS, HANG_SECONDS, WARNING_SECONDS

print(WARNING_SECONDS, HANG_SECONDS, BUSY_SECONDS, LONG_PAUSE.total_seconds(), DEFAULT_EVERY_SECONDS)
"""


def test_limits_shrink_together() -> None:
    environment = {**os.environ, TIME_SCALE_VARIABLE: "0.5"}
    printed = subprocess.check_output([sys.executable, "-c", PRINT_LIMITS], env=environment, text=True)
    assert printed.split() == ["15.0", "60.0", "300.0", "900.0", "30.0"]
