"""A loop keeps its weights after an edit, on another number of ranks, and if it cannot return to its position."""

from __future__ import annotations

import re
import shutil
import signal

import pytest

from tests.support.harness.local_run import SCRIPTS, LocalRun, reference_digests

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "loop_changes.py"
TYPO = {"in model.parameters()]": "in modle.parameters()]", "LR = ": "\n\nLR = "}
BUG = {"reach(step)": "reach(step)\n        assert step != 14"}
NO_SEED = {"model = nn.Seq": "torch.seed()\nmodel = nn.Seq"}
BREAK = {"\nweights = ": "\n    if step == 20:\n        break\nweights = "}
INNER_LOOP = {"(model(batch) - 1)": "for _ in range(1):\n            (model(batch) - 1)"}


def start(folder, edits=None, *, kind="", ranks=2, snapshot_steps=None, recovery=None, **spec):
    source = SCRIPT.read_text()
    for old, new in (edits or {}).items():
        assert old in source
        source = source.replace(old, new)
    (folder / "train.py").write_text(source)
    shutil.copy(SCRIPTS / "planned_faults.py", folder)
    rules = [{"onReason": "CodeError", "action": "Fail"}]
    recovery = {"resumeLoops": True, "rules": rules, **(recovery or {})}
    spec = {"workers": 1, "processesPerWorker": ranks, "checkpoint": {"resume": "Always"}, **spec}
    return LocalRun(
        folder, ["python", "train.py", f"--kind={kind}"], recovery=recovery, snapshot_steps=snapshot_steps, **spec
    )


def submit(*arguments, **options):
    with start(*arguments, **options) as run:
        run.wait()
    return run


def fail_after_step_13(folder, **options):
    run = submit(folder, BUG, checkpoint={"everySteps": 13, "async": False}, **options)
    assert run.status["state"] == "Failed"


def list_steps(run):
    assert run.status["state"] == "Succeeded"
    return list(map(int, re.findall(r"computing (\d+)", run.log)))


def assert_epoch_restarted(run, cause):
    exact = run.condition("RecoveryExact")
    assert (exact["status"], exact["reason"]) == ("False", "StateNotRestored")
    assert f"{cause}, so the interrupted epoch starts again" in exact["message"]
    assert {"weights and buffers", "optimizer state"} <= {*run.status["recovery"]["checks"]["checked"]}


@pytest.mark.more
def test_lost_position_keeps_the_snapshot(tmp_path):
    faults = {"FAULTS": "1@16 - - 1@29"}
    run = submit(tmp_path, kind="fails-to-seek", checkpoint=None, env=faults, snapshot_steps=13)
    first, second = *run.status["recovery"]["history"], run.status["recovery"]["last"]
    assert (first["source"], first["restoredStep"], first["plainResume"]) == ("memory", 13, True)
    assert "ZeroDivisionError" in first["fallback"]
    assert (second["restoredStep"], second.get("plainResume")) == (26, None)
    assert run.digests == reference_digests(SCRIPT, "--repeat-after=13")
    assert_epoch_restarted(run, "the loop cannot return to it")


@pytest.mark.more
def test_fixed_typo_after_unseeded_loop_with_break(tmp_path):
    submit(tmp_path, TYPO | NO_SEED | BREAK, ranks=1)
    run = submit(tmp_path, NO_SEED | BREAK, ranks=1)
    assert list_steps(run) == [] and "step=20" in run.log


@pytest.mark.more
def test_edit_inside_the_loop_resumes_exactly(tmp_path):
    fail_after_step_13(tmp_path)
    run = submit(tmp_path, recovery={"requireExact": True})
    assert (list_steps(run), run.digests) == ([*range(14, 31)], reference_digests(SCRIPT))
    run = submit(tmp_path, {"LR = 0.01": "LR = 0.005", "range(3)": "range(4)"})
    assert list_steps(run) == [*range(31, 41)] and "computing 31 at 0.005" in run.log
    assert "param_groups[0].lr" in run.condition("RecoveryExact")["message"]


@pytest.mark.more
def test_other_structure_starts_the_epoch_again(tmp_path):
    fail_after_step_13(tmp_path)
    refused = submit(tmp_path, INNER_LOOP, recovery={"requireExact": True})
    assert refused.condition("Failed")["reason"] == "InexactRecovery"
    run = submit(tmp_path, INNER_LOOP)
    assert run.digests == reference_digests(SCRIPT, "--repeat-after=13")
    assert_epoch_restarted(run, "the structure of the loops has changed")


@pytest.mark.more
def test_fewer_ranks_continue(tmp_path):
    fail_after_step_13(tmp_path, ranks=2, kind="one-cycle")
    run = submit(tmp_path, ranks=1, kind="one-cycle")
    assert list_steps(run) == [*range(14, 54)] and "step=53" in run.log
    assert "global batch from 8 to 4" in run.status["instrumentation"]["message"]
    assert_epoch_restarted(run, "the number of ranks has changed")
    assert len(set(run.digests.values())) == 1
    assert len(run.status["recovery"]["checks"]["notRestored"]) == 1


@pytest.mark.more
def test_elastic_job_shrinks_and_grows(tmp_path):
    spec = {
        "workers": 2,
        "elastic": {"minWorkers": 1, "maxWorkers": 2},
        "checkpoint": None,
        "env": {"STEP_SECONDS": "0.5"},
    }
    with start(tmp_path, ranks=1, **spec) as run:
        run.wait_for_log("computing 3")
        run.kill_worker(1, number=signal.SIGTERM)
        run.wait()
    steps = list_steps(run)
    assert steps == [*range(1, len(steps) + 1)] and f"world=2 step={len(steps)}" in run.log
    assert "global batch from 8 to 4" in run.log
    assert "global batch from 4 to 8" in run.status["instrumentation"]["message"]
    assert_epoch_restarted(run, "the number of ranks has changed")


WITHOUT_EPOCHS = """
import torch
from planned_faults import reach

torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(torch.ones(20, 1))
for step, _ in zip(range(1, 17), loader):
    assert step < 7 or torch.distributed.get_world_size() == 2
    reach(step)
    print(f"computing {step} with {torch.rand(1).item()}\\n", end="", flush=True)
    optimizer.zero_grad()
    model(torch.ones(1)).backward()
    optimizer.step()
torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""


@pytest.mark.more
def test_loop_without_epochs_keeps_its_step(tmp_path):
    edits = {SCRIPT.read_text(): WITHOUT_EPOCHS}
    submit(tmp_path, edits, ranks=1, checkpoint={"everySteps": 6, "async": False})
    run = submit(tmp_path, edits, checkpoint={}, env={"FAULTS": "1@14"}, snapshot_steps=5)
    assert {*list_steps(run)} == {*range(7, 17)} and run.status["progress"]["step"] == 16
    assert len({*re.findall(r"computing \d+ with (\S+)", run.log)}) == 20, "each rank draws its own numbers"
    assert run.status["recovery"]["last"]["restoredStep"] == 10
    assert_epoch_restarted(run, "the number of ranks has changed")
