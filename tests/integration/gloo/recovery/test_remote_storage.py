"""Tests resuming from remote storage after the volume is lost."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import RemoteCopy
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.store import connect
from disttrain_runtime.checkpoint.volume import Volume
from support.harness.gloo_ranks import Ranks, checkpoint_digests

pytestmark = pytest.mark.torch

WORLD, STEPS = 2, 12


def config(steps: int, remote: str | None) -> RunConfig:
    checkpoint = CheckpointConfig(every_steps=4, asynchronous=False, remote=remote)
    return RunConfig(entrypoint="support.tasks.basic:build", args=(f"--steps={steps}",), checkpoint=checkpoint)


def run(logs: Path, job_dir: Path, run: RunConfig, codes: list[int], incarnation: int = 1) -> Ranks:
    with Ranks(logs / f"{job_dir.name}-{incarnation}", run, WORLD, job_dir=job_dir, incarnation=incarnation) as ranks:
        assert ranks.wait_for_exit() == codes, ranks.output(0)
        return ranks


def test_empty_volume_resumes_from_remote_storage(tmp_path: Path) -> None:
    first = run(tmp_path / "a", tmp_path / "job", config(STEPS, f"file://{tmp_path}/tier"), [0, 0])
    copies = first.reports.of(RemoteCopy)
    assert (copies[-1].step, copies[-1].reason) == (STEPS, ""), "the end of training waits for its last copy"
    assert copies[-1].digest == first.reports.checkpoints[-1].digest
    undisturbed = checkpoint_digests(tmp_path / "job", STEPS)
    # The mirror skips step 8 if it is still busy with step 4 when step 12 is committed.
    remote = RemoteCheckpoints(connect(f"file://{tmp_path}/tier"), Fence(tmp_path / "job", FenceHolder("uid-1", 1)))
    remote.copy(Volume(tmp_path / "job"), 8, keep=3)
    shutil.rmtree(tmp_path / "job")
    (last,) = (tmp_path / "tier" / "checkpoints").glob(f"step-{STEPS:08d}-*")
    shutil.rmtree(last)
    reports = run(
        tmp_path / "a", tmp_path / "job", config(STEPS, f"file://{tmp_path}/tier"), [0, 0], incarnation=2
    ).reports
    (start,) = reports.restores
    assert (start.step, start.source, start.digest) == (8, "remote", first.reports.checkpoints[1].digest)
    assert checkpoint_digests(tmp_path / "job", STEPS) == undisturbed


def test_unusable_remote_storage_prevents_fresh_start(tmp_path: Path) -> None:
    (tmp_path / "tier").write_text("not a folder")
    reports = run(tmp_path / "a", tmp_path / "job", config(STEPS, f"file://{tmp_path}/tier"), [74, 1]).reports
    assert reports.failure(0).failure_class == "Storage"
    assert "training was not started" in reports.failure(0).message
