"""A bug costs one retry, a changed run is refused at once, and the printed command continues after the fix."""

import shlex

import pytest

from support.harness.local_run import LocalRun

pytestmark = pytest.mark.torch

SCRIPT = """
print("the script has started", flush=True)
import torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(12):
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
    print(f"step={step};", flush=True)
    if step == 8:
        model.wieght
"""


def test_typo_is_fixed_with_the_printed_command(tmp_path):
    script, options = tmp_path / "train.py", ["--resume-loops", "--", "python", "train.py"]
    script.write_text(SCRIPT)
    with LocalRun(tmp_path, cli=options, snapshot_steps=5) as run:
        status = run.wait()["status"]
    stored = status["checkpoint"]["storedSnapshotStep"]
    assert (status["state"], status["incarnation"], status["checkpoint"]["lostSteps"]) == ("Failed", 2, 9 - stored)
    *_, error, step, command = run.log.splitlines()
    assert "AttributeError" in error and f"step {stored} is stored" in step and stored >= 5

    script.write_text(SCRIPT.replace("wieght", "weight"))
    with LocalRun(tmp_path, cli=options, snapshot_steps=5) as run:
        run.wait()
    assert run.condition("Failed")["reason"] == "RunChanged" and "the script has started" not in run.log

    with LocalRun(tmp_path, cli=shlex.split(command.partition("disttrain run ")[2]), snapshot_steps=None) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert f"step={stored};" in run.log and f"step={stored - 1};" not in run.log
