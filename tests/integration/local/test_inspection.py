"""Tests `stacks`, `debug`, `describe` and `logs` on real local runs, and the warning about slow data."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from support.harness.local_run import CLI, ONE_POD, WAIT_SECONDS, LocalRun, build_environment

pytestmark = pytest.mark.torch

SCRIPT = """\
import multiprocessing, os, time, torch, torch.distributed as dist
multiprocessing.set_start_method("fork")
class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return {steps}
    def __getitem__(self, index):
        {load}
        return torch.ones(4)

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step, batch in enumerate(torch.utils.data.DataLoader(Samples(), num_workers={workers})):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
    {after_step}
print("finished", step)
"""
COMMAND = ["python", "train.py"]


def write_script(folder: Path, steps: int, load: str = "pass", after_step: str = "pass", workers: int = 0) -> None:
    (folder / "train.py").write_text(SCRIPT.format(steps=steps, load=load, after_step=after_step, workers=workers))


def run_cli(folder: Path, *arguments: str, text: str = "") -> str:
    options = {"cwd": folder, "env": build_environment(), "timeout": WAIT_SECONDS}
    result = subprocess.run([*CLI, *arguments], input=text, capture_output=True, text=True, check=False, **options)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_rank_at_a_breakpoint_is_found_and_continued(tmp_path: Path) -> None:
    write_script(tmp_path, 8, after_step="if step == 5 and dist.get_rank() == 1: breakpoint()")
    with LocalRun(tmp_path, COMMAND, snapshot_steps=None, **ONE_POD) as run:
        run.wait_for_log("rank 1 waits in the debugger")
        waiting, stopped = run_cli(tmp_path, "stacks", "./job").split("\n\n")
        assert waiting.startswith("Rank 0 ") and stopped.startswith("Rank 1 ") and "pdb.py" in stopped
        assert "train.py:15 in <module>" in run_cli(tmp_path, "stacks", "./job", "--seconds", "0.5")
        assert "Resource use" in run_cli(tmp_path, "describe", "./job")
        assert "(Pdb) 500042\n" in run_cli(tmp_path, "debug", "./job", text="p step * 100000 + 42\ncontinue\n")
        job = run.wait()
    assert run.exit_code == 0 and job["status"]["incarnation"] == 1 and "500042" not in run.log
    assert run_cli(tmp_path, "logs", "./job", "--rank", "1", "--tail", "1") == "[rank 1] finished 7\n"


def test_local_run_answers_each_rank_from_its_input(tmp_path: Path) -> None:
    write_script(tmp_path, 8, after_step="if step == 5: breakpoint()")
    arguments = "run", "--local", "--workers", "2", "--resume-loops", "--", *COMMAND
    assert run_cli(tmp_path, *arguments, text="c\nc\n").count("finished 7") == 2


def test_breakpoint_in_a_loader_worker_is_no_hang_and_quit_is_final(tmp_path: Path) -> None:
    write_script(tmp_path, 20, load="if index == 12 and os.environ['RANK'] == '0': breakpoint()", workers=1)
    recovery = {"hangTimeoutSeconds": 5, "resumeLoops": True}
    with LocalRun(tmp_path, COMMAND, snapshot_steps=2, recovery=recovery, **ONE_POD) as run:
        run.wait_until(lambda: "disttrain debug" in run.warning("Stuck").get("message", ""))
        run_cli(tmp_path, "debug", "./job", text="quit\n")
        job = run.wait()
    assert run.exit_code == 1 and job["status"]["incarnation"] == 1


def test_slow_loader_is_named_in_the_summary(tmp_path: Path) -> None:
    write_script(tmp_path, 130, load="time.sleep(0.2)")
    with LocalRun(tmp_path, COMMAND, snapshot_steps=None, **ONE_POD) as run:
        run.wait()
    summary = run.log.rpartition("Succeeded")[2]
    assert run.warning("Input")["reason"] == "InputBound"
    assert "at train.py:7 in __getitem__" in summary and "Time per step" in summary
