"""The snapshots of a Trainer with LoRA leave out the frozen base, unless the set-up builds another one."""

import pytest

from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch

COMMAND = ["python", SCRIPTS / "hf_lora.py", "--output-dir", OUT]
BASE_BYTES = 48 * 2**20


def create_job(folder, faults, argument, **settings):
    return ScriptJob(
        folder, [*COMMAND, argument], env={"FAULTS": faults}, framework="trainer", snapshot_every_steps=2, **settings
    )


def test_snapshot_leaves_out_frozen_base(tmp_path):
    job = create_job(tmp_path, "1@3 0,1@9 0@11", "--fsdp", checkpoint=save_every(7))
    assert not job.start() and not job.start()
    job.memory.clear()
    assert job.run(failures=1).restores == ["memory 2", "volume 7", "memory 10"]
    assert job.digests == run_plain(tmp_path, [*COMMAND, "--fsdp"], framework="trainer").digests
    job.assert_all_restored(repeated_steps=[0, 2, 0])
    assert 0 < job.reports.progress.snapshot.bytes < 0.05 * BASE_BYTES / 2


def test_base_that_differs_between_ranks_is_copied(tmp_path):
    job = create_job(tmp_path, "1@3 0@11", "--unseeded").run(failures=2)
    assert job.restores == ["memory 2", "memory 10"]
    assert job.digests == run_plain(tmp_path, COMMAND, framework="trainer").digests
    assert job.reports.progress.snapshot.bytes > BASE_BYTES
