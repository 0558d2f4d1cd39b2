"""Tests write errors and kills inside the collective saves of FSDP2 and DeepSpeed."""

import re
from pathlib import Path

import pytest

from disttrain_contract.env import CheckpointConfig
from support.harness.local_run import OUT, SCRIPTS, with_fault
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch

BACKGROUND_SAVES = """
import os, sys, threading, torch, torch.distributed.checkpoint as dcp
folder = os.environ["DISTTRAIN_JOB_DIR"] + "/last"
incarnation = int(os.environ["DISTTRAIN_INCARNATION"])
state = {"weight": torch.zeros(4)}
if os.path.exists(folder):
    dcp.load(state, checkpoint_id=folder)
    print("loaded", state["weight"].tolist())
    sys.exit()
optimizer = torch.optim.SGD([torch.ones(1)])
turn, write_data = threading.Barrier(2), dcp.FileSystemWriter.write_data

def write_after_a_step(*arguments):
    turn.wait(), turn.wait()
    return write_data(*arguments)

dcp.FileSystemWriter.write_data = write_after_a_step
for step in (1, 2):
    optimizer.step()
    if step == 2 or incarnation == 1:
        dcp.FileSystemWriter.finish = lambda *_, **__: os.kill(os.getpid(), 9)
    saving = dcp.async_save({"weight": torch.ones(4) * step}, checkpoint_id=folder)
    turn.wait(), optimizer.step(), turn.wait()  # The step falls between the new folder and its first file.
    saving.result()
"""
FAILS_BETWEEN_COLLECTIVES = """
def save_model(*_, **__):
    raise OSError(5, "Input/output error")
if os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    trainer.save_model = save_model
trainer.train("""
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


def with_write_error(rank: int, at: int, script: str, *arguments: str) -> list[str]:
    injector = str(SCRIPTS / "with_write_error.py")
    return ["python", injector, str(rank), str(at), str(SCRIPTS / script), "--output-dir", OUT, *arguments]


def edit_script(folder: Path, name: str, old: str, new: str) -> Path:
    text = (SCRIPTS / name).read_text()
    assert old in text
    (folder / name).write_text(text.replace(old, new))
    return folder / name


def compute_digests(folder, script, *arguments, framework=None):
    return run_plain(folder, with_fault("none", 0, 0, script, *arguments), framework=framework).digests


@pytest.mark.parametrize(
    ("line", "framework"),
    [("sharded_trainer.py zero2", "deepspeed"), ("lightning_variants.py --variant sharded", "lightning")],
)
def test_training_continues_after_write_error(tmp_path, line, framework):
    command = with_write_error(1, 1, *line.split())
    job = ScriptJob(tmp_path, command, framework=framework, checkpoint=CheckpointConfig(every_steps=3)).run()
    assert "checkpoint of step 3 was not saved" in job.log
    assert "the checkpoint volume is full" in job.log
    assert "saving every" not in job.log
    assert job.digests == compute_digests(tmp_path, *line.split(), framework=framework)


def test_error_between_collectives_restarts_all_ranks(tmp_path):
    script = edit_script(tmp_path, "sharded_trainer.py", "\ntrainer.train(", FAILS_BETWEEN_COLLECTIVES)
    command = with_fault("none", 0, 0, script, "fsdp-sharded")
    settings = {"checkpoint": CheckpointConfig(every_steps=3), "snapshot_every_steps": 1}
    job = ScriptJob(tmp_path, command, framework="trainer", **settings).run(failures=1)
    assert job.reports.failure(1).failure_class == "Storage"
    assert job.reports.all_failed_with("Input/output error")
    assert job.restores == ["memory 3"]
    assert job.digests == compute_digests(tmp_path, "sharded_trainer.py", "fsdp-sharded", framework="trainer")


def test_kill_in_dcp_save_resumes_from_previous_checkpoint(tmp_path):
    script = edit_script(tmp_path, "fsdp_loop.py", "64", "2048")  # Shards of this size are kept as hard links.
    job = ScriptJob(tmp_path, with_fault("kill-save", 1, 45, script, "--one-folder"))
    job.run(failures=2)  # The second start loads the mixed save, and has it undone.
    assert "the save of step 10 was interrupted" in job.log
    assert (job.restores, job.reports.progress.step) == (["script 5"], 20)
    assert job.digests == compute_digests(tmp_path, script)
    assert " is off" not in job.log


def test_kill_in_async_save_moves_new_folder_and_restores_overwritten_one(tmp_path):
    """The name of the folder must not make the failed load look like an error of the network."""
    job = ScriptJob(tmp_path / "nccl-test", ["python", "-c", BACKGROUND_SAVES], ranks=1)
    job.run(failures=4)  # After each of the two kills, one start fails to load the save.
    assert "last; the earlier files are in place" in job.log
    assert re.findall("loaded (.*)", job.log) == ["[1.0, 1.0, 1.0, 1.0]"]


def test_kill_in_deepspeed_save_resumes_from_newest_complete_tag(tmp_path):
    command = with_fault("kill-save", 1, 3, "zero_loop.py")
    job = ScriptJob(tmp_path, command, framework="deepspeed").run(failures=1)
    assert "the save of step 15 was interrupted" in job.log
    assert (job.restores, job.reports.progress.step) == (["script 10"], 20)
    assert "global_step15; the earlier files are in place" in job.log
    assert job.digests == compute_digests(tmp_path, "zero_loop.py", framework="deepspeed")


def test_whole_folder_of_the_step_is_skipped(tmp_path):
    job = ScriptJob(tmp_path, ["python", "-c", TWO_SAVES_PER_STEP], ranks=1).run(failures=1)
    assert "found ['step-1']" in job.log
