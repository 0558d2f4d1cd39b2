"""Unchanged scripts train with `spec.strategy`, and end with the weights of an undisturbed run after a failure."""

from __future__ import annotations

import json

import pytest

from disttrain_contract import labels
from tests.support.cases import more
from tests.support.harness.local_run import LocalRun, with_fault

pytestmark = pytest.mark.torch

PROGRAMS = {
    "loop": ["epoch_loop.py"],
    "protect": ["epoch_loop.py", "--protect"],
    "fsdp": ["epoch_loop.py", "--fsdp"],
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
    loops = ["--resume-loops"] if program in ("loop", "fsdp") else []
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
        *more(("trainer", "powerSGD"), ("lightning", "modelAveraging"), ("protect", "modelAveraging")),
    ],
)
def test_killed_rank(tmp_path, program, method):
    run = finish(start(tmp_path / "killed", program, METHODS[method], "kill"))
    assert_same_result(run, finish(start(tmp_path / "undisturbed", program, METHODS[method])), method)
    assert "resuming at step 21 from a snapshot in memory" in run.log
    assert run.condition("RecoveryExact")["status"] == "True"


@pytest.mark.more
@pytest.mark.parametrize(
    ("program", "method"), [("loop", "modelAveraging"), ("trainer", "diLoCo with topK"), ("lightning", "powerSGD")]
)
def test_lost_pod(tmp_path, program, method):
    # An asynchronous save may need a later step for its commit, and then the hang is healed before the pod is lost.
    spec = {"checkpoint": {"volume": {"size": "1Gi"}, "everySteps": 23, "async": False}}
    job = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": "job"}, "spec": spec}
    (file := tmp_path / "job.json").write_text(json.dumps(job))
    with start(tmp_path / "lost", program, [*METHODS[method], f"--filename={file}"], "hang") as run:
        run.wait_for_log("fault: hang")
        run.wait_until(lambda: run.status.get("checkpoint", {}).get("lastCommitted"))
        run.kill_worker(0)
        run.wait()
    assert_same_result(run, finish(start(tmp_path / "undisturbed", program, METHODS[method])), method)
    last = run.status["recovery"]["last"]
    assert last["source"] == "volume" and last["restoredStep"] > 0
    assert run.condition("RecoveryExact")["status"] == "True"


@pytest.mark.more
@pytest.mark.parametrize(
    ("program", "options", "message"),
    [("loop", ["--no-resume-loops"], "set spec.recovery.resumeLoops"), ("fsdp", [], "as with FSDP or DeepSpeed")],
)
def test_script_is_refused(tmp_path, program, options, message):
    run = finish(start(tmp_path, program, [*METHODS["powerSGD"], *options]))
    assert message in run.condition("Failed")["message"]
    assert run.status["incarnation"] == 1 and not run.status.get("progress", {}).get("step")


@pytest.mark.more
@pytest.mark.parametrize("method", ["powerSGD", "modelAveraging"])
def test_nan_is_healed(tmp_path, method):
    run = finish(start(tmp_path / "damaged", "loop", METHODS[method], "nan"))
    assert_same_result(run, finish(start(tmp_path / "undisturbed", "loop", METHODS[method])), method)
    assert run.status["recovery"]["last"]["class"] == "NonFinite"
    assert "resuming at step 21 from a snapshot in memory" in run.log


@pytest.mark.more
def test_other_strategy_is_another_run(tmp_path):
    assert finish(start(tmp_path, "loop", METHODS["modelAveraging"])).exit_code == 0
    message = finish(start(tmp_path, "loop", [])).condition("Failed")["message"]
    assert "the strategy was modelAveraging,every_steps=6 and is now none" in message
    message = finish(start(tmp_path, "loop", ["--checkpoint-resume=Always"])).condition("Failed")["message"]
    assert "DDP would never make them equal again" in message


UNEVEN_EPOCHS = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer, step = torch.optim.SGD(model.parameters(), 0.1), 0
while step < 20:
    for index in range(4 + dist.get_rank()):
        optimizer.zero_grad()
        model(torch.full((4,), index / 4)).square().mean().backward()
        optimizer.step()
        step += 1
print(f"final rank={dist.get_rank()} world=2 step={step} digest={model.module.bias.detach().numpy().tobytes().hex()}")
dist.destroy_process_group()
"""


@pytest.mark.more
def test_epochs_of_different_lengths(tmp_path):
    (tmp_path / "train.py").write_text(UNEVEN_EPOCHS)
    options = ["--processes-per-worker=2", "--resume-loops", *METHODS["modelAveraging"], "--", "python", "train.py"]
    run = finish(LocalRun(tmp_path, cli=options, snapshot_steps=None))
    assert (run.exit_code, run.status["incarnation"]) == (0, 1) and run.digests[0] == run.digests[1]
    assert "not all ranks have ended an epoch" in run.status["instrumentation"]["message"]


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
