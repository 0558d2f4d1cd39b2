"""Loops of several shapes continue where they have stopped, and end with the weights of an undisturbed run."""

import pytest

from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch

SHAPES = {
    "iterator": ("1:forward:4 0:evaluation:8 1:update:11 wait:forward:18", [3, 8, 10], 15),
    "prefetcher": ("1:forward:3 0:update:6 1:forward:9 wait:forward:18", [2, 5, 8], 15),
    "critic": ("1:forward:5 0:forward:9 1:update:12 0:update:16 wait:forward:23", [4, 8, 11, 15], 20),
    "accelerate": ("1:forward:3 0:update:6 1:evaluation:8 wait:forward:18", [2, 5, 8], 15),
    "fabric": ("1:forward:3 0:update:6 1:evaluation:8 wait:forward:18", [2, 5, 8], 15),
}
"""For each kind of loop: its faults, the steps of the restored snapshots, and the step of the restored checkpoint."""


@pytest.mark.parametrize("kind", SHAPES)
def test_loop_continues_exactly(tmp_path, kind):
    """With a snapshot at every step, the faults choose the positions to which the loop returns."""
    faults, snapshots, checkpoint = SHAPES[kind]
    command = ["python", SCRIPTS / "own_loops.py", "--output-dir", OUT, kind]
    env, framework = {"FAULTS": faults, "STEP_SECONDS": "0.1"}, "lightning" if kind == "fabric" else None
    settings = {"resume_loops": True, "snapshot_every_steps": 1, "checkpoint": save_every(5)}
    job = ScriptJob(tmp_path, command, env=env, framework=framework, **settings)
    for _ in snapshots:
        assert not job.start()
    job.start(until=lambda: "fault: wait" in job.log and checkpoint in [each.step for each in job.reports.checkpoints])
    job.memory.clear()
    job.run()

    assert job.restores == [*(f"memory {step}" for step in snapshots), f"volume {checkpoint}"]
    assert job.instrumentation.integration == "Loop" and job.not_recoverable == ()
    job.assert_all_restored(repeated_steps=[0] * len(snapshots) + [2])
    assert job.digests == run_plain(tmp_path, command, framework=framework).digests


ENGINE = """
import os, signal, torch, torch.distributed as dist
import state

def train_epoch(epoch):
    for _ in range(4):
        state.optimizer.zero_grad()
        (state.model(torch.randn(2, 4)) * state.step).square().mean().backward()
        if (state.step, dist.get_rank(), os.environ.get("DISTTRAIN_INCARNATION")) == (9, 1, os.environ.get("DIES", "")):
            os.kill(os.getpid(), signal.SIGKILL)
        state.optimizer.step()
        state.step += 1
"""
MAIN = """
import torch, torch.distributed as dist
import engine, state

dist.init_process_group("gloo")
torch.manual_seed(0)
state.model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
state.optimizer = torch.optim.Adam(state.model.parameters(), 0.1)
for epoch in range(3):
    engine.train_epoch(epoch)
digest = hash(tuple(state.model.module.weight[0].tolist())) % 2**32
if dist.get_rank() == 0:
    probe = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(probe.parameters())
    for _ in range(2):
        optimizer.step()
print(f"final rank={dist.get_rank()} world=2 step={state.step} digest={digest}\\n", end="")
"""


def test_state_in_other_modules_and_loop_of_one_rank(tmp_path):
    for name, text in {"state": "step = 0\n", "engine": ENGINE, "train": MAIN}.items():
        (tmp_path / f"{name}.py").write_text(text)
    command = ["python", tmp_path / "train.py"]
    job = ScriptJob(tmp_path, command, env={"DIES": "1"}, resume_loops=True, snapshot_every_steps=6).run(failures=1)
    assert job.restores == ["memory 6"]
    job.assert_all_restored(repeated_steps=[3])
    assert job.digests == run_plain(tmp_path, command).digests
    assert "not all ranks have entered the loop" in job.instrumentation.message
