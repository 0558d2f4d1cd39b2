"""Scripts continue the runs that earlier releases have stored, in another directory than the one that they had."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from disttrain.local.source import hash_scripts
from disttrain_contract import env
from disttrain_contract.env import CheckpointConfig
from disttrain_contract.strategy import Compression, StrategyConfig
from support.harness.script_job import ScriptJob
from support.stored_runs import RELEASES, STEPS, assert_continued, find_stored_step, unpack

pytestmark = [pytest.mark.torch, pytest.mark.parametrize("release", RELEASES)]


def continue_run(folder: Path, program: str, resume: str = "IfUnfinished") -> ScriptJob:
    spec = json.loads((folder / "job.json").read_text())["spec"]
    return ScriptJob(
        folder,
        spec["command"],
        env={env.IMAGE: env.LOCAL_IMAGE, env.IMAGE_DIGEST: hash_scripts({**spec, "workingDir": str(folder)})},
        framework=program if program in ("trainer", "lightning") else None,
        resume_loops="recovery" in spec,
        strategy=StrategyConfig(compression=Compression(**spec.get("strategy", {}).get("compression", {}))),
        checkpoint=CheckpointConfig(every_steps=1000, resume=resume),
    ).run()


@pytest.mark.parametrize(
    "case",
    [
        "loop-unfinished",
        "loop-snapshot",
        "compression-unfinished",
        "protect-unfinished",
        "trainer-unfinished",
        "lightning-unfinished",
    ],
)
def test_unfinished_run_continues(tmp_path: Path, release: str, case: str) -> None:
    folder, program = unpack(release, case, tmp_path), case.partition("-")[0]
    step = find_stored_step(folder)
    assert step < STEPS and any(folder.glob("job/checkpoints/*/step-*")) != case.endswith("snapshot")
    job = continue_run(folder, program)
    assert_continued(job.log, release, program, step)
    assert job.recovery.checked and not job.not_restored


@pytest.mark.parametrize("program", ["loop", "protect", "trainer", "lightning"])
def test_finished_run_is_not_trained_again(tmp_path: Path, release: str, program: str) -> None:
    # Lightning's output directory is the working directory, which differs from that of the stored run.
    # Since 0.7.0, a run records its success, after which the default trains again.
    resume = "Always" if program == "lightning" else "IfUnfinished" if release in RELEASES[:2] else "IfUnchanged"
    job = continue_run(unpack(release, f"{program}-finished", tmp_path), program, resume)
    assert_continued(job.log, release, program, STEPS)
