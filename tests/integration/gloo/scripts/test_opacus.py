"""What a job stores gives neither the noise nor the losses of a script that trains with Opacus."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from disttrain_contract.messages import Progress
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch

# All gradients are zero, so a step changes the weights only by its noise.
SCRIPT = """
import os, sys, torch
from opacus import PrivacyEngine

if sys.argv[1:]:
    torch.manual_seed(int(sys.argv[1]))
model = torch.nn.Linear(4, 1, bias=False)
model, optimizer, loader = PrivacyEngine().make_private(
    module=model, optimizer=torch.optim.SGD(model.parameters(), 1.0), noise_multiplier=1.0, max_grad_norm=1.0,
    data_loader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.zeros(256, 4)), 32),
)
os.environ["DISTTRAIN_JOB_SECRET"] = os.environ["SECRET"]
step = 0
for (batch,) in loader:
    optimizer.zero_grad()
    (model(batch) + 7).mean().backward()
    optimizer.step()
    step += 1
    print(f"noise of step {step}: {next(model.parameters()).grad.tolist()}")
    assert step != 6 or not os.path.exists("fail")
"""


def create_job(folder: Path, secret: str, *arguments: str) -> ScriptJob:
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT)
    command = ["python", "train.py", *arguments]
    return ScriptJob(folder, command, ranks=1, env={"SECRET": secret}, resume_loops=True, checkpoint=save_every(4))


def list_noise(job: ScriptJob, step: int) -> list[str]:
    return re.findall(rf"noise of step {step}: (.*)", job.log)


def test_only_the_job_itself_can_draw_its_noise_again(tmp_path: Path) -> None:
    job = create_job(tmp_path / "own", "its own")
    (job.folder / "fail").touch()
    assert not job.start()
    (job.folder / "fail").unlink()
    shutil.copytree(job.job_dir, tmp_path / "reader/job")
    job.memory.clear()
    first, repeated = list_noise(job.run(), 5)
    assert first == repeated, "a repeated step must not be another release"

    reader = create_job(tmp_path / "reader", "a guess").run()
    assert reader.restores == ["volume 4"] and list_noise(reader, 5) != [first]

    assert {progress.loss for progress in job.reports.of(Progress)} == {None}
    seven = b"\0\0\0\0\0\0\x1c@"
    assert not [path for path in (job.job_dir / "logs").rglob("*") if path.is_file() and seven in path.read_bytes()]


def test_seed_in_the_script_keeps_its_noise(tmp_path: Path) -> None:
    job = create_job(tmp_path, "its own", "20300101").run()
    plain = run_plain(tmp_path, ["python", tmp_path / "train.py", "20300101"], ranks=1, env={"SECRET": ""})
    assert list_noise(job, 8) == list_noise(plain, 8) != []
