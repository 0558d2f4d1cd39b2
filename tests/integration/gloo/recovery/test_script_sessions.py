"""Tests when the session of a script saves, and which state the script sees after a restart."""

import re

import pytest

from disttrain_contract.messages import Finding
from support.harness.script_job import ScriptJob, save_every

pytestmark = pytest.mark.torch

TOY = """
import os, torch, torch.distributed as dist
from support.scripts import toy_integration as toy

class Client(toy.ToyClient):
{methods}

toy.ToyClient = Client
toy.install()
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
toy.ToyTrainer(model, torch.optim.Adam(model.parameters()), toy.get_batch, steps=6).fit()
"""


def create_job(folder, source, ranks=1, **settings):
    (folder / "train.py").write_text(source)
    return ScriptJob(folder, ["python", "train.py"], ranks=ranks, **settings)


def before_steps(code):
    """Return a script that runs a line of code whenever `step` steps are complete, and exits once after step 4."""
    methods = f"""
    def train(self, start):
        self.trainer.get_batch = self.get_batch
        super().train(start)

    def get_batch(self, step):
        {code}
        if step == 4 and os.environ["DISTTRAIN_INCARNATION"] == "1":
            os._exit(1)
        return toy.get_batch(step)
    """
    return TOY.format(methods=methods)


def test_synchronous_checkpoint_is_committed_before_next_step(tmp_path):
    job = create_job(tmp_path, before_steps("pass"), checkpoint=save_every(4), recovers_from_memory=False)
    assert job.run(failures=1).restores == ["volume 4"]


def test_requested_large_snapshot_is_taken_despite_fixed_interval(tmp_path):
    large = "from disttrain_runtime.recovery.snapshots import taker\ntaker._BACKGROUND_ALLOCATION_BYTES = 0\n"
    source = before_steps("if step == 1: self.session.request_save(is_snapshot_enough=True)")
    job = create_job(tmp_path, large + source, snapshot_every_steps=100)
    assert job.run(failures=1).restores == ["memory 2"]


def test_error_in_capture_only_turns_snapshots_off(tmp_path):
    source = TOY.format(methods="    def capture(self): raise ValueError('bad hook')")
    job = create_job(tmp_path, source, snapshot_every_steps=2).run()
    assert "the state cannot be copied (bad hook)" in job.instrumentation.message


def test_final_hook_may_change_one_rank(tmp_path):
    methods = """
    def train(self, start):
        super().train(start)
        self.session.check_last_step(is_final=False)
        model.bias.data += dist.get_rank()
        self.session.check_last_step()
    """
    job = create_job(tmp_path, TOY.format(methods=methods), ranks=2, snapshot_every_steps=2).run()
    assert job.reports.of(Finding) == []


EPOCHS = """
import os, torch

class Schedule:
    epoch = 0

schedule, model = Schedule(), torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(3):
    schedule.epoch += 1
    print("begins epoch", schedule.epoch)
    for index in range(4):
        if (schedule.epoch, index, os.environ["DISTTRAIN_INCARNATION"]) == (2, 3, "1"):
            os._exit(1)
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
"""


def test_counter_before_inner_loop_is_not_raised_twice(tmp_path):
    job = create_job(tmp_path, EPOCHS, resume_loops=True, snapshot_every_steps=6).run(failures=1)
    assert (job.restores, re.findall(r"begins epoch (\d)", job.log)) == (["memory 6"], ["1", "2", "2", "3"])
