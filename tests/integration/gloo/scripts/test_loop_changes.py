"""A loop keeps its weights after an edit, and on another number of ranks."""

import re
import shutil

import pytest

from disttrain_contract.env import CheckpointConfig
from disttrain_contract.messages import Failure, FailureClass, RecoveryReport
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "loop_changes.py"
TYPO = {"in model.parameters()]": "in modle.parameters()]", "LR = ": "\n\nLR = "}
BUG = {"reach(step)": "reach(step)\n        assert step != 14"}
NO_SEED = {"model = nn.Seq": "torch.seed()\nmodel = nn.Seq"}
BREAK = {"\nweights = ": "\n    if step == 20:\n        break\nweights = "}
INNER_LOOP = {"(model(batch) - 1)": "for _ in range(1):\n            (model(batch) - 1)"}


def submit(folder, edits=None, *, kind="", **settings):
    source = SCRIPT.read_text()
    for old, new in (edits or {}).items():
        assert old in source
        source = source.replace(old, new)
    (folder / "train.py").write_text(source)
    shutil.copy(SCRIPTS / "planned_faults.py", folder)
    settings.setdefault("checkpoint", CheckpointConfig(every_steps=1000, resume="Always"))
    return ScriptJob(folder, ["python", "train.py", f"--kind={kind}"], resume_loops=True, **settings)


def fail_after_step_13(folder, **options):
    assert not submit(folder, BUG, checkpoint=save_every(13), **options).start()


def list_steps(job):
    return list(map(int, re.findall(r"computing (\d+)", job.log)))


def assert_epoch_restarted(job, cause):
    assert f"{cause}, so the interrupted epoch starts again" in str(job.not_restored)
    for report in job.reports.of(RecoveryReport):
        assert {"weights and buffers", "optimizer state"} <= {*report.checked} and not report.difference


def test_fixed_typo_after_unseeded_loop_with_break(tmp_path):
    assert not submit(tmp_path, TYPO | NO_SEED | BREAK, ranks=1).start()
    job = submit(tmp_path, NO_SEED | BREAK, ranks=1).run()
    assert list_steps(job) == [] and "step=20" in job.log


def test_edit_inside_the_loop_resumes_exactly(tmp_path):
    fail_after_step_13(tmp_path)
    job = submit(tmp_path, require_exact=True).run()
    assert (list_steps(job), job.digests) == ([*range(14, 31)], run_plain(tmp_path, ["python", SCRIPT]).digests)
    job = submit(tmp_path, {"LR = 0.01": "LR = 0.005", "range(3)": "range(4)"}).run()
    assert list_steps(job) == [*range(31, 41)] and "computing 31 at 0.005" in job.log
    assert "param_groups[0].lr" in str(job.recovery.unchecked)


def test_other_structure_starts_the_epoch_again(tmp_path):
    fail_after_step_13(tmp_path)
    refused = submit(tmp_path, INNER_LOOP, require_exact=True)
    assert not refused.start()
    assert {each.failure_class for each in refused.reports.of(Failure)} - {FailureClass.NETWORK} == {
        FailureClass.INEXACT
    }
    job = submit(tmp_path, INNER_LOOP).run()
    assert job.digests == run_plain(tmp_path, ["python", SCRIPT, "--repeat-after=13"]).digests
    assert_epoch_restarted(job, "the structure of the loops has changed")


def test_fewer_ranks_continue_only_if_allowed(tmp_path):
    fail_after_step_13(tmp_path, ranks=2, kind="one-cycle")
    job = submit(tmp_path, ranks=1, kind="one-cycle")
    assert not job.start()
    assert "Use a world size of 2, or set spec.recovery.allowBatchChange" in job.log
    assert job.start(allows_batch_change=True)
    assert list_steps(job) == [*range(14, 54)] and "step=53" in job.log
    assert "global batch from 8 to 4" in job.instrumentation.message
    assert_epoch_restarted(job, "the number of ranks has changed")
    assert len(job.digests) == len(job.not_restored) == 1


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


def test_loop_without_epochs_keeps_its_step(tmp_path):
    edits = {SCRIPT.read_text(): WITHOUT_EPOCHS}
    assert not submit(tmp_path, edits, ranks=1, checkpoint=save_every(6)).start()
    settings = {"checkpoint": CheckpointConfig(every_steps=1000), "snapshot_every_steps": 5}
    job = submit(tmp_path, edits, env={"FAULTS": "1@14"}, **settings)
    assert not job.start(allows_batch_change=True) and job.start(allows_batch_change=True)
    assert {*list_steps(job)} == {*range(7, 17)} and job.reports.progress.step == 16
    assert len({*re.findall(r"computing \d+ with (\S+)", job.log)}) == 20, "each rank draws its own numbers"
    assert job.restores == ["volume 6", "memory 10"]
    assert_epoch_restarted(job, "the number of ranks has changed")


WITH_SUBSET = """
import torch
from torch.utils.data import DataLoader, Subset

torch.distributed.init_process_group("gloo")
rank, size = torch.distributed.get_rank(), torch.distributed.get_world_size()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
pool, chosen = torch.rand(12, 1), None
for epoch in range(3):
    if epoch == 0:
        chosen = Subset(pool, INDICES)
    for batch in DataLoader(chosen):
        assert epoch < 2 or size == 2
        optimizer.zero_grad()
        model(batch).sum().backward()
        optimizer.step()
torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""


@pytest.mark.parametrize("is_share", [True, False])
def test_resize_does_not_train_on_the_shares_of_the_old_group(tmp_path, is_share):
    indices = "range(rank, 12, size)" if is_share else "range(4)"
    edits = {SCRIPT.read_text(): WITH_SUBSET.replace("INDICES", indices)}
    assert not submit(tmp_path, edits, ranks=3, checkpoint=save_every(6)).start()
    job = submit(tmp_path, edits, checkpoint=CheckpointConfig(every_steps=1000))
    assert job.start(allows_batch_change=True) != is_share
    assert any("each rank's share of the data" in each.message for each in job.reports.of(Failure)) == is_share


WITH_OBJECTS = """
import hashlib, PIL.Image, tokenizers, torch
from planned_faults import reach

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
image, tokenizer = PIL.Image.new("L", (16, 1)), tokenizers.Tokenizer(tokenizers.models.BPE())
for step in range(1, 13):
    reach(step)
    image.putpixel((step, 0), 1)
    tokenizer.add_tokens([f"word{step}"])
    model.key = hashlib.md5(bytes(step))  # Nothing can carry this, and it may be a cache.
    optimizer.zero_grad()
    (model(torch.ones(1)) - sum(image.tobytes()) - tokenizer.get_vocab_size()).square().backward()
    optimizer.step()
print("seen", sum(image.tobytes()), tokenizer.get_vocab_size())
torch.distributed.destroy_process_group()
"""


def test_exact_job_continues_with_native_objects_and_a_possible_cache(tmp_path):
    settings = {"ranks": 1, "env": {"FAULTS": "0@12"}, "snapshot_every_steps": 3, "require_exact": True}
    job = submit(tmp_path, {SCRIPT.read_text(): WITH_OBJECTS}, **settings).run(failures=1)
    assert "seen 12 12" in job.log and job.restores == ["memory 9"]
    assert [each.partition(" would")[0] for each in job.not_recoverable] == ["the changes to model.key"]
