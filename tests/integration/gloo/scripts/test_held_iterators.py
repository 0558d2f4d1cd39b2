"""A loop resumes exactly, whichever generator, object or thread holds the iterator of its loader."""

import pytest

from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch
COMMAND = ["python", SCRIPTS / "held_iterators.py", "--output-dir", OUT]


def recover(folder, command, faults, ranks, env=None):
    env = env or {"FAULTS": " ".join(map(str, faults))}
    job = ScriptJob(folder, command, ranks=ranks, env=env, resume_loops=True, snapshot_every_steps=5)
    assert job.run(failures=len(faults)).restores == [f"memory {step - 4}" for step in faults]
    assert job.not_recoverable == ()
    job.assert_all_restored(repeated_steps=[3] * len(faults))
    assert job.digests == run_plain(folder, command, ranks=ranks).digests
    return job


@pytest.mark.parametrize(
    ("kinds", "ranks"),
    [
        ("progress ahead thread cycle progress_over_list filter", 2),
        ("reused reused lazy two_holders thread_in_generator thread_over_epochs thread_with_workers slow", 1),
    ],
    ids=["two-ranks", "one-rank"],
)
def test_loop_is_exact(kinds, ranks, tmp_path):
    recover(tmp_path, [*COMMAND, *kinds.split()], range(19, 20 * len(kinds.split()), 20), ranks)


def test_thread_skips_batches_in_each_recovery(tmp_path):
    job = recover(tmp_path, [*COMMAND, "thread", "thread"], [24, 29, 34, 39], ranks=1)
    assert 5 < job.log.count("start 5 loads a batch") < 20


def test_step_and_generators_in_another_file(tmp_path):
    recover(tmp_path, ["python", SCRIPTS / "split_loop/main.py"], [19], ranks=1, env={"KILL": "1"})
