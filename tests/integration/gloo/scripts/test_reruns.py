"""A second call of a loop and a second submission of its job end with their weights without the runtime."""

import re

import pytest

from disttrain_contract.messages import RecoveryReport
from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch

LOWER_LR = f"--lr={0.5**8}"


def list_steps(log):
    return list(map(int, re.findall(r"computing (\d+)", log)))


def build_command(arguments):
    return ["python", SCRIPTS / "loop_reruns.py", "--output-dir", OUT, *arguments.split()]


def submit(folder, arguments, faults="", every_steps=1000, snapshot_steps=3, **checkpoint):
    env = {"FAULTS": faults} if faults else {}
    settings = {"snapshot_every_steps": snapshot_steps, "checkpoint": save_every(every_steps, **checkpoint)}
    return ScriptJob(folder, build_command(arguments), env=env, resume_loops=True, **settings)


def compute_digests(folder, arguments):
    return run_plain(folder, build_command(arguments)).digests


@pytest.mark.parametrize("kind", ["folds-skipped", "folds-in-while", "folds-repeated"])
def test_each_fold_gets_its_own_state(tmp_path, kind):
    job = submit(tmp_path, kind, "1@12 1@18").run(failures=2)
    assert job.digests == compute_digests(tmp_path, "folds-skipped")
    assert list_steps(job.log) == [*range(1, 13), *range(10, 19), *range(16, 19)]
    job.assert_restored("memory", 3, repeated_steps=2)
    assert "before its last save" not in job.log


def test_renumbered_fold_restarts_with_warning(tmp_path):
    job = submit(tmp_path, "folds-renumbered", "1@12").run(failures=1)
    assert job.digests == compute_digests(tmp_path, "folds-skipped")
    assert list_steps(job.log).count(7) == 2
    assert "was not recognized as the interrupted one" in job.log


@pytest.mark.parametrize(
    ("first", "second", "policy"),
    [
        ("own-resume --epochs=4 --raise-at=25", f"own-resume --epochs=4 {LOWER_LR}", "Always"),
        ("own-resume", "own-resume --epochs=4", "Always"),
        (*["own-resume --epochs=4 --epochs-per-run=2"] * 2, "IfUnchanged"),
        ("cosine --epochs=1", "cosine", "Always"),
        ("warm-start", "warm-start", "IfUnchanged"),
        ("plain --epochs-per-run=1", "plain", "Always"),
    ],
)
def test_second_run_trains_as_without_runtime(tmp_path, first, second, policy):
    for job in (
        submit(tmp_path, first, every_steps=4),
        ScriptJob(tmp_path / "plain", build_command(first), instrumentation="None"),
    ):
        assert job.start() == ("--raise-at" not in first)
    job, control = submit(tmp_path, second, resume=policy).run(), run_plain(tmp_path, build_command(second))
    assert len(list_steps(control.log)) == 20
    assert (list_steps(job.log), job.digests) == (list_steps(control.log), control.digests)


def test_more_epochs_continue_from_the_result(tmp_path):
    submit(tmp_path, "plain").run()
    job = submit(tmp_path, "plain --epochs=4", "1@27", resume="Always").run(failures=1)
    assert list_steps(job.log) == [*range(21, 28), *range(25, 41)]
    assert job.digests == compute_digests(tmp_path, "plain --epochs=4")
    assert "args.epochs" in str(job.reports.of(RecoveryReport))


def test_unchanged_run_has_nothing_to_train(tmp_path):
    first = submit(tmp_path, "plain").run()
    for policy in ("IfUnchanged", "Always"):
        job = submit(tmp_path, "plain", resume=policy).run()
        assert (list_steps(job.log), job.digests) == ([], first.digests)
        assert job.reports.restores[-1].inherited_path and job.reports.progress.step == 20


def test_new_learning_rate_scales_the_schedule(tmp_path):
    assert not submit(tmp_path, "plain --epochs=4 --raise-at=25", every_steps=4).start()
    job = submit(tmp_path, f"plain --epochs=4 {LOWER_LR}", resume="Always").run()
    assert list_steps(job.log) == [*range(25, 41)]
    assert job.digests == compute_digests(tmp_path, "plain --epochs=4 --lower-lr-at=25")
    assert "args.lr" in str(job.recovery)


def test_other_trial_does_not_get_the_state_in_memory(tmp_path):
    job = submit(tmp_path, "drawn-lr", "1@8", every_steps=4)
    assert job.run(failures=1).restores == []
    assert job.digests == compute_digests(tmp_path, f"plain {LOWER_LR}")


def test_local_steps_cause_no_restart(tmp_path):
    job = submit(tmp_path, "local-steps", every_steps=5, snapshot_steps=1).run()
    assert job.digests == compute_digests(tmp_path, "local-steps")
    assert "the weights differ between the ranks" in job.instrumentation.message


def test_loop_with_slow_batches_continues(tmp_path):
    job = submit(tmp_path, "slow-batches --epochs=1", "1@10", snapshot_steps=7).run(failures=1)
    job.assert_restored("memory", 7, repeated_steps=2)
    assert job.digests == compute_digests(tmp_path, "slow-batches --epochs=1")
