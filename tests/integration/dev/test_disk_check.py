"""The disk space check, which runs before the virtual environment exists."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from dev import disk_check
from dev.cluster.budget import VENV_MEGABYTES

ROOT = Path(__file__).parents[3]


def test_check_needs_only_standard_library() -> None:
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", "import sys; sys.path.insert(0, '.'); import dev.disk_check"],
        cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("free", "enough"), [(VENV_MEGABYTES + 1_000, True), (VENV_MEGABYTES, False)])
def test_small_disk_is_reported(free: int, enough: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=free * 1_000_000))
    message = disk_check.describe_shortage(Path("/checkout"))
    assert (message is None) is enough
    if message is not None:
        assert "in /checkout/.venv" in message and "larger disk" in message
