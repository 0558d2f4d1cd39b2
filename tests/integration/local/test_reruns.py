"""A second call of a loop and a second submission of its job end with the weights that they have under torchrun."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.support.cases import more
from tests.support.harness.local_run import (
    ONE_POD,
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
    parse_digests,
    reference_digests,
)

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "loop_reruns.py"
LOWER_LR = f"--lr={0.5**8}"


def submit(folder, arguments, faults="", **checkpoint):
    command = ["python", SCRIPT, "--output-dir", OUT, *arguments.split()]
    recovery = {"resumeLoops": True, "rules": [{"onReason": "CodeError", "action": "Fail"}]}
    env = {"FAULTS": faults} if faults else {}
    with LocalRun(
        folder, command, env=env, recovery=recovery, checkpoint=checkpoint, snapshot_steps=1, **ONE_POD
    ) as run:
        run.wait()
    return run


def run_torchrun(folder, arguments):
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command = [*launcher, SCRIPT, "--output-dir", folder / "control", *arguments.split()]
    return subprocess.run(command, env=build_environment(), capture_output=True, text=True, check=False).stdout


def list_steps(log):
    return list(map(int, re.findall(r"computing (\d+)", log)))


@pytest.mark.parametrize("kind", ["folds-skipped", *more("folds-in-while", "folds-repeated")])
def test_each_fold_gets_its_own_state(tmp_path, kind):
    run = submit(tmp_path, kind, "1@10 1@16")
    assert run.digests == reference_digests(SCRIPT, "folds-skipped")
    assert [step for step in list_steps(run.log) if step not in (10, 16)] == sorted({*range(1, 19)} - {10, 16})
    assert_restored(run.job, repeated_steps=0)
    assert "before its last save" not in run.log


@pytest.mark.more
def test_renumbered_fold_restarts_with_warning(tmp_path):
    run = submit(tmp_path, "folds-renumbered", "1@10")
    assert run.digests == reference_digests(SCRIPT, "folds-skipped")
    assert list_steps(run.log).count(7) == 2
    assert "was not recognized as the interrupted one" in run.log


@pytest.mark.parametrize(
    ("first", "second", "policy"),
    [
        ("own-resume --epochs=4 --raise-at=25", f"own-resume --epochs=4 {LOWER_LR}", "Always"),
        *more(
            ("own-resume", "own-resume --epochs=4", "Always"),
            (*["own-resume --epochs=4 --epochs-per-run=2"] * 2, "IfUnchanged"),
            ("cosine --epochs=1", "cosine", "Always"),
            ("warm-start", "warm-start", "IfUnchanged"),
            ("plain --epochs-per-run=1", "plain", "Always"),
        ),
    ],
)
def test_second_run_trains_as_under_torchrun(tmp_path, first, second, policy):
    submit(tmp_path, first, everySteps=4)
    run = submit(tmp_path, second, resume=policy)
    run_torchrun(tmp_path, first)
    control = run_torchrun(tmp_path, second)
    assert len(list_steps(control)) == 20
    assert (list_steps(run.log), run.digests) == (list_steps(control), parse_digests(control))


@pytest.mark.more
def test_more_epochs_continue_from_the_result(tmp_path):
    submit(tmp_path, "plain")
    run = submit(tmp_path, "plain --epochs=4", "1@25", resume="Always")
    assert [step for step in list_steps(run.log) if step != 25] == [*range(21, 25), *range(26, 41)]
    assert run.digests == reference_digests(SCRIPT, "plain", "--epochs=4")
    assert "args.epochs" in run.condition("RecoveryExact")["message"]


@pytest.mark.more
@pytest.mark.parametrize("policy", ["IfUnchanged", "Always"])
def test_unchanged_run_has_nothing_to_train(tmp_path, policy):
    submit(tmp_path, "plain")
    run = submit(tmp_path, "plain", resume=policy)
    assert (list_steps(run.log), run.digests) == ([], reference_digests(SCRIPT, "plain"))
    assert run.condition("Succeeded")["reason"] == "NothingToTrain"


@pytest.mark.more
def test_new_learning_rate_scales_the_schedule(tmp_path):
    submit(tmp_path, "plain --epochs=4 --raise-at=25", everySteps=4)
    run = submit(tmp_path, f"plain --epochs=4 {LOWER_LR}", resume="Always")
    assert list_steps(run.log) == [*range(25, 41)]
    assert run.digests == reference_digests(SCRIPT, "plain", "--epochs=4", "--lower-lr-at=25")
    assert "args.lr" in run.condition("RecoveryExact")["message"]


@pytest.mark.more
def test_other_trial_does_not_get_the_state_in_memory(tmp_path):
    run = submit(tmp_path, "drawn-lr", "1@8", everySteps=4)
    assert run.digests == reference_digests(SCRIPT, "plain", LOWER_LR)
    assert "other callers or settings" in run.status["recovery"]["last"]["fallback"]


@pytest.mark.more
def test_local_steps_cause_no_restart(tmp_path):
    run = submit(tmp_path, "local-steps", everySteps=5)
    assert (run.status["incarnation"], run.digests) == (1, reference_digests(SCRIPT, "local-steps"))
    assert "the weights differ between the ranks" in run.status["instrumentation"]["message"]


@pytest.mark.more
def test_loop_with_slow_batches_continues(tmp_path):
    run = submit(tmp_path, "slow-batches --epochs=1", "1@8")
    assert run.status["recovery"]["last"]["restoredStep"] == 7
    assert run.digests == reference_digests(SCRIPT, "slow-batches", "--epochs=1")
