"""A script that derives a Hugging Face dataset or a pandas frame in each epoch continues from its last snapshot."""

import re

import pytest

from dev.overlays import ensure_overlay
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch

HEAD = """
import os, sys, torch
sys.path.append(os.environ["OVERLAY"])
import datasets, pandas
from torch.utils.data import DataLoader

datasets.disable_progress_bars()
torch.manual_seed(0)
ROWS = {"x": [[i / 40] for i in range(40)], "y": [[i % 7 / 1] for i in range(40)]}

def relabel(data, layer):
    bias = layer.bias.item()
    return data.map(lambda rows: {"y": rows["y"] / 2 + bias}, batched=True)

def fail_once(step):
    if step == int(os.environ["FAILING_STEP"]) and not os.path.exists("failed"):
        open("failed", "w").close()
        os.kill(os.getpid(), 9)

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.frame = pandas.DataFrame(ROWS)

    def __len__(self):
        return len(self.frame)

    def __getitem__(self, index):
        return {name: torch.tensor(cell) for name, cell in self.frame.iloc[index].items()}
"""
LOOP = """
data = base = datasets.Dataset.from_dict(ROWS).with_format("torch")
frame, rows = pandas.DataFrame(ROWS), Rows()
layer = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(layer.parameters(), 0.1)
step = 0
for epoch in range(4):
    data = data.shuffle(seed=epoch)
    frame = frame.sample(frac=1, random_state=epoch)
    rows.frame = rows.frame.sample(frac=1, random_state=epoch)
    labelled = relabel(base, layer)  # Only the loader reads it, and a new process computes it from later weights.
    for batch in DataLoader(torch.utils.data.ConcatDataset([data.take(12), labelled.take(16), rows]), batch_size=4):
        optimizer.zero_grad()
        ((layer(batch["x"]) - batch["y"]).square().mean() * frame["y"].iloc[0][0] / 7).backward()
        optimizer.step()
        fail_once(step := step + 1)
    data = relabel(data.select(range(len(data) - 4)), layer)
print("result", step, layer.weight.item())
"""
LIGHTNING = """
import lightning

class Data(lightning.LightningDataModule):
    def setup(self, stage):
        self.data = datasets.Dataset.from_dict(ROWS).with_format("torch")

    def train_dataloader(self):
        self.data = self.data.shuffle(seed=self.trainer.current_epoch)
        return DataLoader(self.data, batch_size=2)

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def training_step(self, batch):
        fail_once(self.global_step)
        return (self.layer(batch["x"]) - batch["y"]).square().mean()

    def on_train_epoch_end(self):
        self.trainer.datamodule.data = relabel(self.trainer.datamodule.data, self.layer)

trainer = lightning.Trainer(
    accelerator="cpu", max_epochs=4, reload_dataloaders_every_n_epochs=1, logger=False, enable_progress_bar=False,
    enable_checkpointing=False,
)
trainer.fit(model := Model(), Data())
print("result", trainer.global_step, model.layer.weight.item())
"""


@pytest.mark.parametrize(("body", "framework"), [(LOOP, None), (LIGHTNING, "lightning")], ids=["loop", "lightning"])
def test_derived_tables_are_restored(tmp_path, body, framework):
    (script := tmp_path / "train.py").write_text(HEAD + body)
    command, env = ["python", script], {"OVERLAY": str(ensure_overlay("libraries"))}
    options = {"ranks": 1, "framework": framework}
    plain = run_plain(tmp_path, command, env=env | {"FAILING_STEP": "-1"}, **options)
    job = ScriptJob(
        tmp_path, command, env=env | {"FAILING_STEP": "45"}, resume_loops=True, snapshot_every_steps=7, **options
    ).run(failures=1)
    assert job.restores == ["memory 42"] and not (job.not_recoverable or job.not_restored or job.recovery.unchecked)
    assert re.findall("result .*", job.log) == re.findall("result .*", plain.log) != []
