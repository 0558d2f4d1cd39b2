"""Scripts train with `spec.strategy`, and end with the weights of an undisturbed run after a failure."""

import re

import pytest

from disttrain_contract.messages import Failure, Finding, Progress
from disttrain_contract.strategy import StrategyConfig
from disttrain_operator.parsing.observe_spec import parse_strategy
from support.harness.local_run import with_fault
from support.harness.script_job import ScriptJob, save_every

pytestmark = pytest.mark.torch


POWER_SGD = parse_strategy({"compression": {"method": "powerSGD", "rank": 2}})
AVERAGING = parse_strategy({"synchronization": {"method": "modelAveraging", "everySteps": 6}})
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

trainer = lightning.Trainer(accelerator="cpu", devices=1, num_nodes=2, max_epochs=1, logger=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.linspace(0, 1, 160).view(40, 4)))
"""
UNEQUAL_STOP = """
import sys, torch, torch.distributed as dist

dist.init_process_group("gloo")
layers = [torch.nn.Linear(4, 4), *([torch.nn.BatchNorm1d(4)] if "buffers" in sys.argv else [])]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer, has_stopped = torch.optim.SGD(model.parameters(), 0.1), False
for epoch in range(2):
    for index in range(20):
        optimizer.zero_grad()
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        if has_stopped := (index + 1, dist.get_rank()) == (10, 1):
            break
    if has_stopped:
        break
"""
JOIN = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with model.join():
    for index in range(4 + dist.get_rank()):
        optimizer.zero_grad()
        model(torch.ones(4)).sum().backward()
        optimizer.step()
"""
LIGHTNING_VALIDATION = """
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def validation_step(self, batch):
        print(f"seen {self.global_step} {self.layer.bias.tolist()}\\n", end="")

    def on_save_checkpoint(self, checkpoint):
        if self.global_step == 7:
            print(f"seen 7 {checkpoint['state_dict']['layer.bias'].tolist()}\\n", end="")

saver = lightning.pytorch.callbacks.ModelCheckpoint(every_n_train_steps=7)
trainer = lightning.Trainer(
    accelerator="cpu", devices=1, num_nodes=2, max_epochs=1, val_check_interval=5, num_sanity_val_steps=0,
    callbacks=[saver], logger=False, enable_progress_bar=False,
)
data = torch.linspace(0, 1, 96).view(24, 4)
try:
    open("missing.ckpt")
except FileNotFoundError:
    trainer.fit(Model(), torch.utils.data.DataLoader(data), torch.utils.data.DataLoader(data[:2]))
"""
TRAINER_EVALUATION = """
import torch, transformers

class Model(torch.nn.Linear):
    def forward(self, inputs, labels):
        if not self.training:
            print(f"seen {trainer.state.global_step} {self.bias.tolist()}\\n", end="")
        return {"loss": super().forward(inputs).square().mean()}

class Evaluator(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 7:
            trainer.evaluate()

data = [{"inputs": row, "labels": 0} for row in torch.linspace(0, 1, 96).view(24, 4)]
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=1, num_train_epochs=1, eval_strategy="steps", eval_steps=5, save_strategy="no",
    learning_rate=0.1, optim="sgd", use_cpu=True, report_to=[], disable_tqdm=True,
)
trainer = transformers.Trainer(Model(4, 4), arguments, train_dataset=data, eval_dataset=data[:2], callbacks=[Evaluator])
trainer.train()
"""


def create_job(folder, strategy, *arguments, fault="none", **settings):
    """Take snapshots after every seventh step, and have the fault in step 26. Step 21 is between two averages."""
    settings.setdefault("resume_loops", "--protect" not in arguments)
    settings.setdefault("workers", 2)
    command = with_fault(fault, 1, 26, "epoch_loop.py", *arguments)
    return ScriptJob(folder, command, strategy=strategy, snapshot_every_steps=7, **settings)


def assert_same_result(job, undisturbed):
    assert job.digests == undisturbed.digests == dict.fromkeys(job.digests, job.digests[0])
    report = job.reports.progress.strategy
    assert report == undisturbed.reports.progress.strategy
    assert report.sent_bytes_per_step > 0 and report.saved_bytes_per_step > 0
    assert job.instrumentation.not_recoverable == () and "differ between the ranks" not in job.log


def test_killed_rank_under_protect(tmp_path):
    job = create_job(tmp_path / "killed", AVERAGING, "--protect", fault="kill").run(failures=1)
    assert_same_result(job, create_job(tmp_path, AVERAGING, "--protect").run())
    assert (job.recovery.step, job.recovery.not_restored) == (21, ()) and job.recovery.repeated_steps >= 4


def test_lost_pod(tmp_path):
    job = create_job(tmp_path / "lost", AVERAGING, fault="kill", checkpoint=save_every(23))
    assert not job.start()
    job.memory.clear()
    assert_same_result(job.run(), create_job(tmp_path, AVERAGING).run())
    assert (job.reports.restores[-1].source, job.recovery.not_restored) == ("volume", ())
    assert job.recovery.repeated_steps >= 2


def test_nan_is_healed(tmp_path):
    job = create_job(tmp_path / "damaged", POWER_SGD, fault="nan").run(failures=1)
    assert_same_result(job, create_job(tmp_path, POWER_SGD).run())
    assert job.reports.of(Finding)[-1].failure_class == "NonFinite"
    assert "resuming at step 21 from a snapshot in memory" in job.log


@pytest.mark.parametrize(
    ("arguments", "resume_loops", "message"),
    [([], False, "set spec.recovery.resumeLoops"), (["--fsdp"], True, "as with FSDP or DeepSpeed")],
)
def test_script_is_refused(tmp_path, arguments, resume_loops, message):
    job = create_job(tmp_path, POWER_SGD, *arguments, resume_loops=resume_loops)
    assert not job.start() and job.reports.all_failed_with(message)
    assert not any(progress.step for progress in job.reports.of(Progress))


def test_other_strategy_is_another_run(tmp_path):
    create_job(tmp_path, AVERAGING).run()
    for policy, message in (
        ("IfUnchanged", "the strategy was modelAveraging,every_steps=6 and is now none"),
        ("Always", "DDP would never make them equal again"),
    ):
        job = create_job(tmp_path, StrategyConfig(), checkpoint=save_every(1000, resume=policy))
        assert not job.start() and job.reports.all_failed_with(message)


def test_epochs_of_different_lengths(tmp_path):
    (tmp_path / "train.py").write_text(UNEVEN_EPOCHS)
    job = ScriptJob(tmp_path, ["python", "train.py"], workers=2, strategy=AVERAGING, resume_loops=True).run()
    assert job.digests[0] == job.digests[1]
    assert "not all ranks have ended an epoch" in job.instrumentation.message


@pytest.mark.parametrize(
    ("framework", "program", "strategy", "method"),
    [
        ("trainer", ["hf_trainer.py"], POWER_SGD, "powerSGD"),
        ("lightning", ["lightning_fit.py", "--num-nodes=2"], AVERAGING, "modelAveraging"),
    ],
    ids=["trainer", "lightning"],
)
def test_killed_rank(tmp_path, framework, program, strategy, method):
    settings = {"workers": 2, "framework": framework, "strategy": strategy, "snapshot_every_steps": 7}
    job = ScriptJob(tmp_path / "killed", with_fault("kill", 1, 26, *program), **settings).run(failures=1)
    assert_same_result(job, ScriptJob(tmp_path, with_fault("none", 1, 26, *program), **settings).run())
    assert job.reports.progress.strategy.method == method
    job.assert_restored("memory", 21, repeated_steps=4)


def test_lightning_averages_after_early_stop(tmp_path):
    (tmp_path / "train.py").write_text(EARLY_STOP)
    job = ScriptJob(tmp_path, ["python", "train.py"], workers=2, framework="lightning", strategy=AVERAGING).run()
    assert job.reports.progress.step == 9 and job.digests[0] == job.digests[1]


def test_killed_rank_in_worker_with_two_ranks(tmp_path):
    """An epoch has five steps, so step 14 is between two averages."""
    command, settings = ("epoch_loop.py",), {"ranks": 4, "workers": 2, "strategy": AVERAGING, "resume_loops": True}
    job = ScriptJob(tmp_path / "killed", with_fault("kill", 1, 18, *command), snapshot_every_steps=7, **settings)
    undisturbed = ScriptJob(tmp_path, with_fault("none", 1, 18, *command), snapshot_every_steps=7, **settings)
    assert_same_result(job.run(failures=1), undisturbed.run())
    assert (job.recovery.step, job.recovery.not_restored) == (14, ()) and job.recovery.repeated_steps >= 2


def test_other_ranks_per_worker_are_reported(tmp_path):
    command = with_fault("kill", 1, 18, "epoch_loop.py")
    settings = {"ranks": 4, "strategy": AVERAGING, "resume_loops": True, "checkpoint": save_every(14)}
    assert not ScriptJob(tmp_path, command, workers=4, **settings).start()
    job = ScriptJob(tmp_path, command, workers=2, **settings).run()
    assert job.restores == ["volume 14"] and job.not_restored


def test_single_worker_trains_with_plain_ddp(tmp_path):
    job = create_job(tmp_path / "averaging", AVERAGING, workers=1).run()
    assert job.digests == create_job(tmp_path, StrategyConfig(), workers=1).run().digests
    assert "the job has only one" in job.instrumentation.message
    assert "the job has only one" in job.reports.progress.strategy.message


@pytest.mark.parametrize("next_collective", ["gradients", "buffers", "snapshot"])
def test_ranks_that_stop_at_different_steps_fail(tmp_path, next_collective):
    (tmp_path / "train.py").write_text(UNEQUAL_STOP)
    settings = {"resume_loops": True, "snapshot_every_steps": 10 if next_collective == "snapshot" else 7}
    job = ScriptJob(tmp_path, ["python", "train.py", next_collective], workers=2, strategy=AVERAGING, **settings)
    assert not job.start()
    failure = job.reports.of(Failure, 1)[0]
    assert failure.failure_class == "EntrypointError"
    assert "rank 1 has left the training loop after step 10, but other ranks go on" in failure.message


def test_join_is_named_as_cause(tmp_path):
    (tmp_path / "train.py").write_text(JOIN)
    job = ScriptJob(tmp_path, ["python", "train.py"], strategy=POWER_SGD, resume_loops=True)
    assert not job.start() and job.reports.all_failed_with("it needs a resumable loop, but the ranks may make")
    assert "join()" in job.log and "--resume-loops" not in job.log


@pytest.mark.parametrize(
    ("framework", "script"),
    [("lightning", LIGHTNING_VALIDATION), ("trainer", TRAINER_EVALUATION)],
    ids=["lightning", "trainer"],
)
def test_framework_sees_average_inside_epoch(tmp_path, framework, script):
    (tmp_path / "train.py").write_text(script)
    job = ScriptJob(tmp_path, ["python", "train.py"], workers=2, framework=framework, strategy=AVERAGING).run()
    seen = re.findall(r"seen (\d+) (.*)", job.log)
    for step in ("5", "7", "10"):
        weights = [values for found, values in seen if found == step]
        assert len(weights) >= 2 and len(set(weights)) == 1, step
