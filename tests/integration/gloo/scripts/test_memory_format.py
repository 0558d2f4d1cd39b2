"""A fused optimizer needs its state in the memory format of the parameters, which digests of values do not see."""

import re

import pytest

from support.harness.script_job import ScriptJob, save_every

pytestmark = pytest.mark.torch

PROGRAM = """
import os, pathlib, torch
from disttrain_runtime import Task

torch.manual_seed(0)
model = torch.nn.Conv2d(4, 4, 3).to(memory_format=torch.channels_last)
inputs = torch.randn(8, 4, 5, 5)
make_optimizer = lambda parameters: torch.optim.Adam(parameters, 0.1, fused=True)

def after_step(step):
    marker = pathlib.Path(os.environ["DISTTRAIN_JOB_DIR"], "killed")
    if step == int(os.environ["KILL_STEP"]) and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), 9)
    if step == 8:
        print("RESULT", model.weight.flatten()[:8].tolist())

def build():
    return Task(
        model=model, train_data=[(x, x[:, :3, :3]) for x in inputs], batch_size=4, steps=8, optimizer=make_optimizer,
        loss=torch.nn.functional.mse_loss, on_step=lambda event: after_step(event.step),
    )
"""


def test_task_with_channels_last_resumes_exactly(tmp_path):
    settings = {"entrypoint": "train:build", "recovers_from_memory": False, "checkpoint": save_every(4)}
    results = []
    for step, failures in (("0", 0), ("6", 1)):
        job = ScriptJob(tmp_path / step, [], ranks=1, env={"KILL_STEP": step}, **settings)
        (job.folder / "train.py").write_text(PROGRAM)
        results.append(re.findall(r"RESULT (.*)", job.run(failures).log))
    assert job.restores == ["volume 4"]
    assert results[0] == results[1] != []
