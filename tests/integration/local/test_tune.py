"""`disttrain tune --local` runs real trials."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from disttrain.local.directory import read_job
from support.harness.local_run import CLI, WAIT_SECONDS, build_environment

pytestmark = pytest.mark.torch

TRAINER = """
import os, sys, torch, transformers

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}

torch.manual_seed(0)
rows = [{"x": torch.ones(2), "labels": torch.full((1,), 5.0)}] * 32
rate = float(sys.argv[1].removeprefix("--lr="))
output = os.environ["DISTTRAIN_JOB_DIR"] + "/out"
settings = transformers.TrainingArguments(output, learning_rate=rate, eval_strategy="epoch", use_cpu=True)
trainer = transformers.Trainer(Model(2, 1), settings, train_dataset=rows, eval_dataset=rows)
trainer.train()
print("final loss", trainer.evaluate()["eval_loss"])
"""


def test_search_keeps_the_model_of_each_trial(tmp_path):
    search = {"name": "small", "metric": "evalLoss", "mode": "min", "trials": 2, "parallel": 2}
    search |= {"parameters": {"noise": {"low": 0.01, "high": 0.9}}}
    search |= {"job": {"spec": {"entrypoint": "support.tasks.basic:build", "args": ["--steps=6"]}}}
    (tmp_path / "tune.yaml").write_text(json.dumps(search))
    first, second = (
        subprocess.run(
            [*CLI, "tune", "--local", "-f", "tune.yaml"],
            cwd=tmp_path, env=build_environment(), capture_output=True, text=True, timeout=WAIT_SECONDS, check=False,
        )
        for _ in range(2)
    )  # fmt: skip
    assert first.returncode == 0, first.stderr
    trials = [path.parents[1] for path in tmp_path.glob("disttrain-runs/*/*/checkpoints/step-00000006")]
    losses = {path.name: read_job(path)["status"]["progress"]["metrics"]["evalLoss"] for path in trials}
    assert len(set(losses.values())) == 2 and first.stdout.splitlines()[1].split()[-1] == min(losses, key=losses.get)
    assert second.stdout == first.stdout and "trial 0" not in second.stderr


def test_search_over_the_arguments_of_a_trainer(tmp_path):
    (tmp_path / "train.py").write_text(TRAINER)
    search = {"name": "small", "metric": "eval_loss", "mode": "min", "trials": 2}
    search |= {"parameters": {"lr": {"low": 0.001, "high": 0.1}}, "job": {"spec": {"command": ["python", "train.py"]}}}
    (tmp_path / "tune.yaml").write_text(json.dumps(search))
    result = subprocess.run(
        [*CLI, "tune", "--local", "-f", "tune.yaml"],
        cwd=tmp_path, env=build_environment(), capture_output=True, text=True, timeout=WAIT_SECONDS, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    printed = re.findall(
        r"final loss (\S+)", "".join(log.read_text() for log in tmp_path.glob("disttrain-runs/*/*.log"))
    )
    values = [float(row.split()[2]) for row in result.stdout.splitlines()[1:]]
    assert values == pytest.approx(sorted(map(float, printed)), rel=1e-3) and values[0] < values[1]
