"""Runs the script in its arguments without the part of the restore that the trial names."""

import runpy
import sys
from unittest.mock import patch

from benchmarks.detection.outcomes import log_outcomes
from benchmarks.detection.trial import read_trial

_SWITCHES = {
    "megatron_views": ("storage.locate_memory", lambda _: None),
    "megatron_generators": ("library_generators.find_generators", lambda _: []),
}

if __name__ == "__main__":
    function, replacement = _SWITCHES[read_trial().program]
    patch(f"disttrain_runtime.recovery.tracking.{function}", replacement).start()
    log_outcomes()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
