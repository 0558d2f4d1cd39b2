"""A new job continues the unfinished training of an earlier job only on the same samples."""

from __future__ import annotations

from pathlib import Path

import pytest

from disttrain_contract.env import CheckpointConfig
from support.harness.script_job import ScriptJob

pytestmark = pytest.mark.torch

# Only the last sample depends on the variable, and no step before the failure has read it.
SCRIPT = """
import os, tempfile, torch

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.pid, self.cache = os.getpid(), tempfile.mkdtemp(dir=os.getcwd())
        self.files = [f"{self.cache}/{row}" for row in range(12)]
        self.rows = torch.tensor([1.0] * 11 + [float(os.environ["LAST"])])

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index, None]

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(Rows())
for step, batch in enumerate(loader):
    assert step != 6 or not os.path.exists("fail")
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
    print("trained a step")
"""


@pytest.mark.parametrize(
    ("last", "resume", "steps"), [(1, "IfUnfinished", 8), (2, "IfUnfinished", 12), (2, "Always", 8)]
)
def test_unfinished_loop_continues_on_the_same_samples(tmp_path: Path, last: int, resume: str, steps: int) -> None:
    def create_job(last: int, resume: str) -> ScriptJob:
        checkpoint = CheckpointConfig(every_steps=4, asynchronous=False, resume=resume)
        command = ["python", "train.py"]
        return ScriptJob(tmp_path, command, ranks=1, env={"LAST": str(last)}, resume_loops=True, checkpoint=checkpoint)

    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "fail").touch()
    assert not create_job(1, "IfUnfinished").start()
    (tmp_path / "fail").unlink()
    assert create_job(last, resume).run().log.count("trained a step") == steps
    assert (tmp_path / "job/checkpoints/call-0002").exists() == (steps == 12), "the earlier state is kept"
