"""Tests write errors and kills inside the collective saves of FSDP2 and DeepSpeed."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import (
    OUT,
    SCRIPTS,
    LocalRun,
    Raw,
    build_environment,
    reference_digests,
    with_fault,
)

pytestmark = pytest.mark.torch

BACKGROUND_SAVES = """
import os, sys, torch, torch.distributed.checkpoint as dcp
folder = os.environ["DISTTRAIN_JOB_DIR"] + "/last"
incarnation = int(os.environ["DISTTRAIN_INCARNATION"])
state = {"weight": torch.zeros(4)}
if os.path.exists(folder):
    dcp.load(state, checkpoint_id=folder)
    print("loaded", state["weight"].tolist())
    sys.exit()
optimizer = torch.optim.SGD([torch.ones(1)])
for step in (1, 2):
    optimizer.step()
    if step == 2 or incarnation == 1:
        dcp.FileSystemWriter.finish = lambda *_, **__: os.kill(os.getpid(), 9)
    saving = dcp.async_save({"weight": torch.ones(4) * step}, checkpoint_id=folder)
    optimizer.step()
    saving.result()
"""
FAILS_BETWEEN_COLLECTIVES = """
def save_model(*_, **__):
    raise OSError(5, "Input/output error")
if os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    trainer.save_model = save_model
trainer.train("""


def build_env(sharding: str) -> dict[str, str]:
    if not sharding.startswith("zero"):
        return {}
    return {"PYTHONPATH": f"{ensure_overlay('deepspeed')}{os.pathsep}{build_environment()['PYTHONPATH']}"}


def with_write_error(rank: int, at: int, script: str, *arguments: str) -> list[str]:
    injector = str(SCRIPTS / "with_write_error.py")
    return ["python", injector, str(rank), str(at), str(SCRIPTS / script), "--output-dir", OUT, *arguments]


def edit_script(folder: Path, name: str, old: str, new: str) -> Path:
    text = (SCRIPTS / name).read_text()
    assert old in text
    (folder / name).write_text(text.replace(old, new))
    return folder / name


def describe_steps(status: Raw) -> tuple[int, ...]:
    last = status["recovery"]["last"]
    return last["step"], last["restoredStep"], last["lostSteps"], status["progress"]["step"]


@pytest.mark.more
@pytest.mark.parametrize(
    ("script", "sharding"), [("sharded_trainer.py", "zero2"), ("lightning_variants.py", "--variant sharded")]
)
def test_training_continues_after_write_error(tmp_path: Path, script: str, sharding: str) -> None:
    env = build_env(sharding)
    command = with_write_error(1, 1, script, *sharding.split())
    with LocalRun(tmp_path, command, workers=2, env=env, checkpoint={"everySteps": 3}, snapshot_steps=1) as run:
        status = run.wait()["status"]
    assert (status["state"], status["incarnation"]) == ("Succeeded", 1)
    assert "checkpoint of step 3 was not saved" in run.log
    assert "the checkpoint volume is full" in run.log
    assert "saving every" not in run.log
    assert run.digests == reference_digests(script, *sharding.split(), env=env)


@pytest.mark.more
def test_error_between_collectives_restarts_all_ranks(tmp_path: Path) -> None:
    script = edit_script(tmp_path, "sharded_trainer.py", "\ntrainer.train(", FAILS_BETWEEN_COLLECTIVES)
    command = with_fault("none", 0, 0, script, "fsdp-sharded")
    with LocalRun(tmp_path, command, workers=2, checkpoint={"everySteps": 3}, snapshot_steps=1) as run:
        last = run.wait()["status"]["recovery"]["last"]
    assert (last["class"], last["rank"]) == ("Storage", 1)
    assert "Input/output error" in last["cause"]
    assert run.digests == reference_digests("sharded_trainer.py", "fsdp-sharded")


@pytest.mark.more
@pytest.mark.parametrize(
    ("script", "sharding", "at"),
    [("fsdp_loop.py", "", 45), ("sharded_trainer.py", "zero2", 3)],
)
def test_write_error_of_script_is_storage_failure(tmp_path: Path, script: str, sharding: str, at: int) -> None:
    env = build_env(sharding)
    command = with_write_error(1, at, script, *sharding.split())
    with LocalRun(
        tmp_path, command, workers=2, env=env, recovery={"fromMemory": sharding != "zero2"}, snapshot_steps=1
    ) as run:
        last = run.wait()["status"]["recovery"]["last"]
    assert last["class"] == "Storage"
    assert "No space left on device" in last["cause"]
    if sharding == "zero2":  # A failure that needs a checkpoint shortens the default interval.
        assert '"failures": 1,' in (tmp_path / "job/logs/saves/interval.json").read_text()
    assert run.digests == reference_digests(script, *sharding.split(), env=env)


@pytest.mark.more
def test_kill_in_dcp_save_resumes_from_previous_checkpoint(tmp_path: Path) -> None:
    script = edit_script(tmp_path, "fsdp_loop.py", "64", "2048")  # Shards of this size are kept as hard links.
    with LocalRun(tmp_path, with_fault("kill-save", 1, 45, script, "--one-folder"), workers=2, snapshot_steps=1) as run:
        status = run.wait()["status"]
    assert describe_steps(status) == (10, 5, 5, 20)
    assert run.digests == reference_digests(script)
    assert " is off" not in run.log


@pytest.mark.more
def test_kill_in_async_save_moves_new_folder_and_restores_overwritten_one(tmp_path: Path) -> None:
    recovery = {"rules": [{"onReason": "Signal", "action": "Ignore"}]}
    with LocalRun(tmp_path, ["python", "-c", BACKGROUND_SAVES], workers=1, recovery=recovery, snapshot_steps=1) as run:
        job = run.wait()
    assert job["status"]["state"] == "Succeeded"
    assert "last; the earlier files are in place" in run.log
    assert re.findall("loaded (.*)", run.log) == ["[1.0, 1.0, 1.0, 1.0]"]


@pytest.mark.more
def test_kill_in_deepspeed_save_resumes_from_newest_complete_tag(tmp_path: Path) -> None:
    env = build_env("zero")
    with LocalRun(tmp_path, with_fault("kill-save", 1, 3, "zero_loop.py"), workers=2, env=env, snapshot_steps=1) as run:
        status = run.wait()["status"]
    assert describe_steps(status) == (15, 10, 5, 20)
    assert status["incarnation"] == 2
    assert "global_step15; the earlier files are in place" in run.log
    assert run.digests == reference_digests("zero_loop.py", env=env)


TWO_SAVES_PER_STEP = """
import os, pathlib, torch, torch.distributed.checkpoint as dcp
out = pathlib.Path(os.environ["DISTTRAIN_JOB_DIR"], "out")
print("found", sorted(path.name for path in out.glob("step-*")))
weight = torch.nn.Parameter(torch.ones(4))
optimizer = torch.optim.SGD([weight])
for step in (1, 2) if not out.exists() else ():
    weight.sum().backward()
    optimizer.step()
    dcp.save({"weight": weight}, checkpoint_id=out / f"step-{step}/model")
    if step == 2:
        dcp.FileSystemWriter.finish = lambda *_, **__: os.kill(os.getpid(), 9)
    dcp.save({"step": step}, checkpoint_id=out / f"step-{step}/optimizer")
"""


@pytest.mark.more
def test_whole_folder_of_the_step_is_skipped(tmp_path: Path) -> None:
    with LocalRun(tmp_path, ["python", "-c", TWO_SAVES_PER_STEP], workers=1, snapshot_steps=1) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert "found ['step-1']" in run.log
