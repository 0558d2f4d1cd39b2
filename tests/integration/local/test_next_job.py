"""What a job takes over from the earlier job of its name: nothing after a success, and otherwise its checkpoints."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from support.harness.local_run import LocalRun, find_condition

pytestmark = pytest.mark.torch

# As with a folder of images, the data is read only when a step needs it.
SCRIPT = """
import os, pathlib, sys, torch

out = pathlib.Path(sys.argv[1])
out.mkdir(exist_ok=True)
print(f"earlier saves: {len(list(out.iterdir()))}, order: {''.join(set('abcdefghijklmnop'))}")
torch.manual_seed(0)
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), 0.4)
for step in range(12):
    if step == 8 and os.path.exists("fail"):
        raise RuntimeError("planned")
    optimizer.zero_grad()
    (model(torch.ones(1)) - float(pathlib.Path("slope").read_text())).square().backward()
    optimizer.step()
    print("trained a step")
(out / "last").mkdir(exist_ok=True)
torch.save(model.state_dict(), out / "last/model.pt")
print(f"slope {model.weight.item():.2f}")
"""


def run_job(folder: Path, slope: int, *options: str, exit_code: int = 0) -> LocalRun:
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT)
    (folder / "slope").write_text(str(slope))
    arguments = ["--resume-loops", *options, "--", "python", "train.py", "$(DISTTRAIN_JOB_DIR)/out"]
    with LocalRun(folder, snapshot_steps=3, cli=arguments) as run:
        run.wait()
    assert run.exit_code == exit_code
    return run


def summarize(run: LocalRun) -> tuple[int, int, float]:
    """Return the saves that the script has found, its steps and its result."""
    saves, slope = (re.findall(pattern, run.log)[-1] for pattern in (r"earlier saves: (\d+)", r"\] slope (\S+)"))
    return int(saves), run.log.count("trained a step"), float(slope)


@pytest.mark.parametrize("storage", ["volume", "--storage", "--checkpoint-remote"])
def test_job_after_a_success_trains_again(tmp_path: Path, storage: str) -> None:
    options = [] if storage == "volume" else [storage, f"file://{tmp_path}/bucket"]
    first = run_job(tmp_path, 1, *options)
    assert summarize(first) == (0, 12, 1)
    has_volume = storage != "--checkpoint-remote"
    if not has_volume:
        shutil.rmtree(first.job_dir)
    second = run_job(tmp_path, 2, *options)
    assert summarize(second) == (int(has_volume), 12, 2)
    assert second.condition("Succeeded")["reason"] == "WorkersFinished" and not second.condition("Degraded")
    assert len({re.search(r"order: (\w+)", run.log)[1] for run in (first, second)}) == 1
    if storage != "volume":
        return
    job_dir = second.job_dir
    assert list(job_dir.glob("previous/before-*/checkpoints/call-0001/step-00000012"))

    assert summarize(run_job(tmp_path, 2, "--checkpoint-resume", "IfUnchanged")) == (1, 0, 2)

    (job_dir / "data.pt").write_text("the user's")
    assert summarize(run_job(tmp_path, 3, "--fresh")) == (0, 12, 3)
    assert (job_dir / "data.pt").exists() and list(job_dir.glob("previous/files-before-*/out/last/model.pt"))


def test_failed_job_continues_in_a_renamed_directory(tmp_path: Path) -> None:
    (tmp_path / "first").mkdir()
    (tmp_path / "first/fail").touch()
    run_job(tmp_path / "first", 1, exit_code=1)
    (tmp_path / "first/fail").unlink()
    (tmp_path / "first").rename(tmp_path / "second")
    (tmp_path / "second/job").rename(tmp_path / "second/baseline")
    assert summarize(run_job(tmp_path / "second", 1, "--output-dir", "baseline")) == (0, 6, 1)


TASK = """
import torch
from disttrain_runtime.task import Task

def build(steps: int = 3) -> Task:
    data = torch.utils.data.TensorDataset(torch.randn(8, 2), torch.randn(8, 1))
    return Task(
        model=torch.nn.Linear(2, 1), train_data=data, loss=torch.nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.01), batch_size=4, steps=steps,
    )
"""


def test_rerun_resumes_only_the_same_task(tmp_path: Path) -> None:
    (tmp_path / "tiny.py").write_text(TASK)
    options = ["--entrypoint", "tiny:build", "--", "--steps", "100000000"]
    with LocalRun(tmp_path, cli=["--workers", "2", *options], snapshot_steps=None) as run:
        run.wait_for_step(1)
        run.terminate()
        saved = run.wait()["status"]["checkpoint"]["lastCommitted"]["step"]
    with LocalRun(tmp_path, cli=options, snapshot_steps=None) as run:
        run.wait_for_step(saved + 1)
        assert run.status["checkpoint"]["inheritedStep"] == saved
        steps = run.wait_until(lambda: [step for step, _ in run.curves.series["loss"] if step > saved])
        assert run.curves.series["loss"][0][0] <= saved < steps[0]
        assert saved in [record.step for record in run.curves.checkpoints]
    (tmp_path / "tiny.py").write_text(TASK.replace("0.01", "0.02"))
    with LocalRun(tmp_path, cli=options, snapshot_steps=None) as run:
        failed = find_condition(run.wait(), "Failed")
    assert failed["reason"] == "RunChanged"
    assert "the script's digest" in failed["message"]
    assert "--checkpoint-resume Always" in failed["message"]
