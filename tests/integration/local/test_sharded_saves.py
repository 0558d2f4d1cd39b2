"""Tests how the agent classifies a write error inside the collective saves of FSDP2 and DeepSpeed."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import (
    ONE_POD,
    OUT,
    SCRIPTS,
    LocalRun,
    build_environment,
    reference_digests,
)

pytestmark = pytest.mark.torch


def build_env(sharding: str) -> dict[str, str]:
    if not sharding.startswith("zero"):
        return {}
    return {"PYTHONPATH": f"{ensure_overlay('deepspeed')}{os.pathsep}{build_environment()['PYTHONPATH']}"}


@pytest.mark.more
@pytest.mark.parametrize(
    ("script", "sharding", "at"),
    [("fsdp_loop.py", "", 45), ("sharded_trainer.py", "zero2", 3)],
)
def test_write_error_of_script_is_storage_failure(tmp_path: Path, script: str, sharding: str, at: int) -> None:
    env = build_env(sharding)
    command = ["python", SCRIPTS / "with_write_error.py", "1", str(at), SCRIPTS / script, "--output-dir", OUT]
    command += sharding.split()
    with LocalRun(
        tmp_path, command, env=env, recovery={"fromMemory": sharding != "zero2"}, snapshot_steps=1, **ONE_POD
    ) as run:
        last = run.wait()["status"]["recovery"]["last"]
    assert last["class"] == "Storage"
    assert "No space left on device" in last["cause"]
    if sharding == "zero2":  # A failure that needs a checkpoint shortens the default interval.
        assert '"failures": 1,' in (tmp_path / "job/logs/saves/interval.json").read_text()
    assert run.digests == reference_digests(script, *sharding.split(), env=env)
