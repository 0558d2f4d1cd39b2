"""Megatron Core continues from memory and from a checkpoint with the weights that it has under torchrun."""

from __future__ import annotations

import os
import re

import pytest

from dev.overlays import ensure_overlay
from disttrain.sdk.errors import BadInput
from disttrain.sdk.export import FolderSource, export_model
from support.harness.local_run import (
    ONE_POD,
    LocalRun,
    assert_restored,
    build_environment,
    reference_digests,
    with_fault,
)

pytestmark = [pytest.mark.torch, pytest.mark.release]
SCRIPT = "megatron_loop.py"


@pytest.fixture
def env():
    path = f"{ensure_overlay('megatron')}{os.pathsep}{build_environment()['PYTHONPATH']}"
    return {"PYTHONPATH": path, "TORCHDYNAMO_DISABLE": "1"}


@pytest.mark.parametrize("case", ["data --bf16", "data --bf16 --whole-optimizer", "tensor --bf16", "pipeline"])
def test_killed_rank_resumes_from_memory(case, env, tmp_path):
    command, expected = (
        with_fault("kill", 1, 14, SCRIPT, *case.split()),
        reference_digests(SCRIPT, *case.split(), env=env),
    )
    recovery = {"resumeLoops": True, "requireExact": True}
    with LocalRun(tmp_path, command, env=env, recovery=recovery, snapshot_steps=5, **ONE_POD) as run:
        job = run.wait()
    assert re.findall(r"resuming at step (\d+)", run.log) == ["10"]
    assert run.digests == expected
    assert_restored(job, repeated_steps=4)  # The fault follows the update of step 14.
    if case.startswith("data"):
        folder = export_model(FolderSource(run.job_dir), tmp_path / "model").path
        assert reference_digests(SCRIPT, *case.split(), f"--load={folder}", env=env) == expected
    else:
        with pytest.raises(BadInput, match="the ranks have different values"):
            export_model(FolderSource(run.job_dir), tmp_path / "model")


def test_stopped_job_resumes_from_checkpoint(env, tmp_path):
    command = with_fault("none", 0, 0, SCRIPT, "data", "--bf16")
    spec = {"recovery": {"resumeLoops": True}, "snapshot_steps": None, **ONE_POD}
    with LocalRun(tmp_path, command, env=env | {"STEP_SECONDS": "1"}, **spec) as first:
        first.wait_for_log("trained step=3")
        first.terminate()
        first.wait()
    with LocalRun(tmp_path, command, env=env, **spec) as second:
        assert_restored(second.wait(), repeated_steps=2)  # The stop has made them after its save.
    before, after = (list(map(int, re.findall(r"rank=0 trained step=(\d+)", run.log))) for run in (first, second))
    assert after == list(range(before[-2], 25)) != []
    assert second.digests == reference_digests(SCRIPT, "data", "--bf16", env=env)
