"""The commands of docs/quickstart.md that need no cluster work as the page says."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.documentation import QUICKSTART, Reader, read_dashboard
from support.harness.local_run import build_environment

pytestmark = pytest.mark.torch


def test_quickstart_without_cluster(tmp_path: Path) -> None:
    quickstart = Reader(QUICKSTART, tmp_path, build_environment({}))
    quickstart.run("local")
    assert {"config.json", "model.safetensors"} <= {path.name for path in (quickstart.directory / "model").iterdir()}

    with quickstart.start("local-dashboard") as dashboard:
        job, losses = read_dashboard(dashboard, "local")
    assert (job["state"], job["integration"], job["workers"]) == ("Succeeded", "Trainer", 2)
    assert losses[-1] < losses[0]
