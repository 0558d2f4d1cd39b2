"""The snapshots of a Trainer with LoRA leave out the frozen base, unless the set-up builds another one."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.harness.local_run import OUT, SCRIPTS, LocalRun, assert_restored, reference_digests

pytestmark = pytest.mark.torch

SCRIPT = "hf_lora.py"
BASE_BYTES = 48 * 2**20


def run_job(folder: Path, faults: str, *arguments: str, **spec) -> LocalRun:
    command = ["python", SCRIPTS / SCRIPT, "--output-dir", OUT, *arguments]
    spec |= {"workers": 1, "processesPerWorker": 2}
    with LocalRun(folder, command, env={"FAULTS": faults}, snapshot_steps=2, **spec) as run:
        if "pod@" in faults:
            run.wait_for_log("waiting for the loss of the pod")
            run.kill_worker(0)
        assert run.wait()["status"]["state"] == "Succeeded"
    return run


def list_restores(run: LocalRun) -> list[tuple[str, int]]:
    recovery = run.status["recovery"]
    return [(each["source"], each["restoredStep"]) for each in (*recovery.get("history", ()), recovery["last"])]


@pytest.mark.more
def test_snapshot_leaves_out_frozen_base(tmp_path: Path) -> None:
    run = run_job(tmp_path, "1@3 pod@9 0@11", "--fsdp", checkpoint={"everySteps": 7, "async": False})
    assert list_restores(run) == [("memory", 2), ("volume", 7), ("memory", 10)]
    assert run.digests == reference_digests(SCRIPT, "--fsdp")
    assert_restored(run.job, repeated_steps=2)
    assert 0 < run.status["recovery"]["snapshot"]["bytes"] < 0.05 * BASE_BYTES / 2


@pytest.mark.more
def test_base_that_differs_between_ranks_is_copied(tmp_path: Path) -> None:
    run = run_job(tmp_path, "1@3 0@11", "--unseeded")
    assert list_restores(run) == [("memory", 2), ("memory", 10)]
    assert run.digests == reference_digests(SCRIPT)
    assert run.status["recovery"]["snapshot"]["bytes"] > BASE_BYTES
