"""The core of the runtime needs none of the optional features, also where it loads them by name."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from support.harness.local_run import (
    ONE_POD,
    ROOT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
    reference_digests,
)

pytestmark = pytest.mark.torch
FEATURES = ("task", "worker.py", "integrations", "optional")
SCRIPT = "protected_loops.py"


def copy_core(folder: Path) -> Path:
    """Copy the runtime without the features, and return the copy's entry of PYTHONPATH."""
    runtime = folder / "disttrain_runtime"
    shutil.copytree(ROOT / "trainer_image" / runtime.name, runtime)
    shutil.copytree(ROOT / "trainer_image" / "disttrain_contract", folder / "disttrain_contract")
    for path in (runtime / name for name in FEATURES):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    # The agent and the ranks leave a mark, because they could also find the complete runtime of the checkout.
    for module in ("agent/app.py", "recovery/session.py"):
        with (runtime / module).open("a") as file:
            file.write(f"open({str(folder / Path(module).stem)!r}, 'w').close()\n")
    return folder


def test_job_recovers_without_the_features(tmp_path: Path) -> None:
    core = copy_core(tmp_path / "core")
    env = {
        "PYTHONPATH": os.pathsep.join([str(core), build_environment()["PYTHONPATH"]]),
        "DISTTRAIN_DISABLE": "trackers",  # The only feature that every script gets, for torch's TensorBoard writer.
        "DIE": "1@19",
    }
    command = ["python", str(SCRIPTS / SCRIPT), "engine"]
    with LocalRun(tmp_path / "run", command, env=env, snapshot_steps=5, **ONE_POD) as run:
        job = run.wait()
    assert (core / "app").exists() and (core / "session").exists()
    assert job["status"]["incarnation"] == 2
    assert_restored(job, repeated_steps=3)
    assert run.digests == reference_digests(SCRIPT, "engine")
