"""Unchanged scripts train with `spec.strategy`, and end with the weights of an undisturbed run after a failure."""

from __future__ import annotations

import pytest

from tests.support.cases import more
from tests.support.harness.local_run import LocalRun, with_fault

pytestmark = pytest.mark.torch

PROGRAMS = {
    "loop": ["epoch_loop.py"],
    "trainer": ["hf_trainer.py"],
    "lightning": ["lightning_fit.py", "--devices=2"],
}
METHODS = {
    "powerSGD": ["--compression=powerSGD,rank=2"],
    "modelAveraging": ["--synchronization=modelAveraging,everySteps=6"],
    "diLoCo with topK": ["--synchronization=diLoCo,everySteps=6", "--compression=topK,ratio=0.1"],
}


def start(folder, program, options, fault="none", **env):
    """Take snapshots after every seventh step, and have the fault in step 26. Step 21 is between two averages."""
    loops = ["--resume-loops"] if program == "loop" else []
    command = with_fault(fault, 1, 26, *PROGRAMS[program])
    return LocalRun(
        folder, cli=["--processes-per-worker=2", *loops, *options, "--", *command], snapshot_steps=7, env=env
    )


def finish(run):
    with run:
        run.wait()
    return run


def assert_same_result(run, undisturbed, method):
    assert (run.exit_code, undisturbed.exit_code) == (0, 0)
    assert (run.status["incarnation"], undisturbed.status["incarnation"]) == (2, 1)
    assert run.digests == undisturbed.digests == dict.fromkeys((0, 1), run.digests[0])
    report = run.status["progress"]["strategy"]
    assert report == undisturbed.status["progress"]["strategy"] and report["method"] == method
    assert report["sentBytesPerStep"] > 0 and report["savedBytesPerStep"] > 0
    assert run.condition("Recoverable")["status"] == "True" and "differ between the ranks" not in run.log


@pytest.mark.parametrize(
    ("program", "method"),
    [
        ("loop", "diLoCo with topK"),
        *more(("trainer", "powerSGD"), ("lightning", "modelAveraging")),
    ],
)
def test_killed_rank(tmp_path, program, method):
    run = finish(start(tmp_path / "killed", program, METHODS[method], "kill"))
    assert_same_result(run, finish(start(tmp_path / "undisturbed", program, METHODS[method])), method)
    assert "resuming at step 21 from a snapshot in memory" in run.log
    assert run.condition("RecoveryExact")["status"] == "True"


EARLY_STOP = """
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def on_train_batch_end(self, *_):
        self.trainer.should_stop = self.global_step == 9

    def on_train_epoch_end(self):
        digest = self.layer.bias.detach().numpy().tobytes().hex()
        print(f"final rank={self.global_rank} world=2 step={self.global_step} digest={digest}")

trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=1, logger=False, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.linspace(0, 1, 160).view(40, 4)))
"""


@pytest.mark.more
def test_lightning_averages_after_early_stop(tmp_path):
    (tmp_path / "train.py").write_text(EARLY_STOP)
    options = ["--processes-per-worker=2", *METHODS["modelAveraging"], "--", "python", "train.py"]
    run = finish(LocalRun(tmp_path, cli=options, snapshot_steps=None))
    assert (run.exit_code, run.status["progress"]["step"]) == (0, 9) and run.digests[0] == run.digests[1]
