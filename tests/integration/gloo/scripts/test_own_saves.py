"""Tests that a restart neither destroys nor mixes the files that a script has saved with its own code."""

import re
from pathlib import Path

import pytest
import torch

from support.harness.local_run import SCRIPTS, with_fault
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch

OVERWRITES = """
import os, signal, accelerate, torch
class Dies:
    def state_dict(self):
        if step == 2 and os.environ["DISTTRAIN_INCARNATION"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        return {"step": step}
    def load_state_dict(self, state):
        self.step = state["step"]
accelerator = accelerate.Accelerator(cpu=True)
accelerator.prepare(model := torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters())
accelerator.register_for_checkpointing(counter := Dies())
if os.path.exists("latest"):
    accelerator.load_state("latest")
    print("loaded", counter.step, int(model.bias[0]))
for step in (1, 2):
    optimizer.step()
    model.bias.data.fill_(step)
    accelerator.save_state("latest")
"""


def create_job(folder, way, **settings):
    return ScriptJob(folder, ["python", SCRIPTS / "own_saves.py", way], **settings)


def list_first_steps(job):
    return list(map(int, re.findall(r"rank 1 begins at step (\d+)", job.log)))


@pytest.mark.parametrize("way", ["rotate", "folder", "bytes", "pickle", "link", "swap"])
def test_interrupted_save_resumes_from_previous_one(tmp_path, way):
    job = create_job(tmp_path, way).run(failures=2 if way == "pickle" else 1)
    assert list_first_steps(job) == [0, 20]
    assert "the save of step 30 was interrupted" in job.log
    kept = job.reports.restores[-1].kept or ""
    assert ("are kept in" in kept) == (way == "link"), "only there is a file of step 30 left"
    assert not list(job.job_dir.rglob("backup-*")) and " is off" not in job.log


@pytest.mark.parametrize("way", ["flag", "clean"])
def test_starting_over_keeps_later_save(tmp_path, way):
    job = create_job(tmp_path, way).run(failures=1)
    (place,) = re.findall(r"up to step 30 are kept in (\S+)", job.reports.restores[-1].kept)
    assert torch.load(Path(place, "out/state.pt"))["step"] == 30
    assert torch.load(job.job_dir / "out/state.pt")["step"] == 40


def test_saves_are_protected_in_resumable_loop(tmp_path):
    job = create_job(tmp_path, "folder", resume_loops=True, snapshot_every_steps=9).run(failures=1)
    assert list_first_steps(job) == [0, 20]
    job.assert_restored("memory", 27, repeated_steps=3)
    assert torch.load(job.job_dir / "out/step-30/state.pt")["step"] == 30, "the interrupted save is made again"
    assert not list(job.job_dir.rglob("kept-*"))


def test_snapshot_wins_over_older_save(tmp_path):
    job = create_job(tmp_path, "between", resume_loops=True, snapshot_every_steps=9).run(failures=1)
    assert (list_first_steps(job), job.reports.progress.step) == ([0, 30], 40)
    job.assert_restored("memory", 36, repeated_steps=2)


@pytest.mark.parametrize("writer", ["path", "rename", "safetensors", "file"])
def test_interrupted_save_is_undone_only_if_loaded_files_differ(tmp_path, writer):
    command = with_fault("none", 0, 0, "several_files.py", "--writer", writer)
    kills = ("10:optimizer-0.pt", "15:optimizer-1.pt", "15:samples.pt")
    job = ScriptJob(tmp_path, [*command, "--kill", *kills])
    assert any(job.start() for _ in range(6))  # A start that has loaded a mixed save undoes it and fails.
    assert job.digests == run_plain(tmp_path, command).digests
    assert re.findall(r"resumed rank=0 step=(\d+)", job.log) == ["5", "10", "15"]
    assert not list(job.job_dir.rglob("backup-*")) and " is off" not in job.log


def test_mixed_save_without_backups_is_refused(tmp_path):
    job = ScriptJob(tmp_path, with_fault("none", 0, 0, "several_files.py", "--no-room", "--kill", "15:optimizer-0.pt"))
    assert not job.start() and not job.start()
    # The later file is the one that a rank has read last, which is step.txt or model.pt.
    assert job.reports.all_failed_with("is from a later step than")
    assert job.reports.all_failed_with("the previous save cannot be put back")
    assert "resumed rank" not in job.log


def test_kill_in_accelerate_save_resumes_from_previous_one(tmp_path):
    job = ScriptJob(tmp_path, with_fault("kill-save", 0, 3, "accelerate_loop.py", "--resume")).run(failures=1)
    assert job.reports.restores[-1].step == 10
    assert "step_20; the earlier files are in place" in job.log and " is off" not in job.log
    assert job.digests == run_plain(tmp_path, with_fault("none", 0, 0, "accelerate_loop.py")).digests


def test_partly_overwritten_accelerate_folder_is_put_back(tmp_path):
    job = ScriptJob(tmp_path, ["python", "-c", OVERWRITES], ranks=1)
    assert any(job.start() for _ in range(3))
    assert re.findall(r"loaded (\d \d)", job.log) == ["1 1"]
