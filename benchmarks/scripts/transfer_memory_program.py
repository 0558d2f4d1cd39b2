"""Runs `real_size_script`, and prints the peak memory of each stage of a recovery, as the kernel has counted it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from benchmarks.scripts import real_size_script
from disttrain_runtime.recovery.session import TrainingSession


def _print_memory(point: str) -> None:
    """Print the resident bytes and their peak since the previous call."""
    peak, resident = re.findall(r"Vm(?:HWM|RSS):\s+(\d+)", Path("/proc/self/status").read_text())
    Path("/proc/self/clear_refs").write_text("5")
    print(f"memory {point} resident={int(resident) * 1024} peak={int(peak) * 1024}", flush=True)


def _observe_method(name: str, stage: str) -> None:
    method = getattr(TrainingSession, name)

    def call(*args: Any) -> Any:
        _print_memory(f"before_{stage}")
        result = method(*args)
        _print_memory(f"after_{stage}")
        return result

    setattr(TrainingSession, name, call)


if __name__ == "__main__":
    _observe_method("transfer_state", "transfer")
    _observe_method("confirm_restore", "checks")
    real_size_script.main()
