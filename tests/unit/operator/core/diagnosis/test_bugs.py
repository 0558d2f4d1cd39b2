"""A bug of the program costs one retry, and the failed job says from which step a corrected one continues."""

from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Instrumentation, Progress, RecoveryMode, Restore
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.diagnosis.bugs import is_bug
from disttrain_operator.core.model import ClaimSpec, ContainerExit
from support.snapshots import CommandJob, failed, make_checkpoint, make_pod

TRAINER = Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY)
TYPO = "AttributeError: 'EvalPrediction' object has no attribute 'logits'"


def fail(job, message=TYPO, kind=FailureClass.CODE, step=30, attached=TRAINER, source=None):
    """Fail rank 1. The first incarnation has started from step 0, and the later ones from a snapshot."""
    incarnation = job.status.incarnation
    restore = Restore(step=0, source="none") if incarnation == 1 else Restore(step=25, source="memory")
    if source:
        restore = Restore(step=25, source=source)
    base = Report(incarnation=incarnation, state=AgentState.RUNNING, instrumentation=attached, has_snapshot=True)
    first = replace(base, restore=restore, progress=Progress(step=step, metrics={"grad_norm": 1.0}))
    second = replace(base, state=AgentState.FAILED, failure=replace(failed(message, kind, rank=1, ago=1.0), step=step))
    job.plan(20 * incarnation, make_pod(0, first, node="a"), make_pod(1, second, node="b"))


def exit_pods(job, *stored_steps):
    reports = (Report(incarnation=2, state=AgentState.FAILED, stored_step=step) for step in stored_steps)
    job.plan(100, *(replace(make_pod(i, r), exit=ContainerExit(exit_code=1)) for i, r in enumerate(reports)))
    return find(job.status.conditions, ConditionType.FAILED).message


@pytest.mark.parametrize(
    "message",
    [
        TYPO,
        "bdb.BdbQuit",
        "torchrun's rank 3: KeyError: 'lr'",
        "RuntimeError: addmm: mat1 and mat2 shapes cannot be multiplied (4x7 and 8x1)",
        "RuntimeError: Parent directory results does not exist.",
        "FileNotFoundError: [Errno 2] No such file or directory: 'results/model.pt'",
    ],
)
def test_bug_fails_after_one_retry(message):
    job = CommandJob()
    fail(job, message)
    assert (job.status.incarnation, job.status.replacement) == (2, None)
    fail(job, message)
    assert (job.status.state, job.status.incarnation, job.status.node_failures) == ("Failed", 2, ())
    assert job.status.last_recovery.verdict == "Program"


@pytest.mark.parametrize(
    "message",
    [
        "RuntimeError: CUDA error: unspecified launch failure",
        "ValueError: Input contains NaN",
        "AssertionError",
        "ImportError: cannot import name 'x'",
        "FileNotFoundError: [Errno 2] No such file or directory: '/scratch/shard-3.tar'",
        "KeyErrorOfMine: 1",
    ],
)
def test_error_that_a_machine_may_cause_gets_a_new_pod(message):
    job = CommandJob()
    fail(job, message)
    fail(job, message)
    assert not is_bug(message) and job.status.last_recovery.response == "ReplacePods"


def test_bug_in_the_final_save_does_not_recreate_a_finished_pod():
    job = CommandJob()
    error = replace(failed(TYPO, ago=1.0), step=30)
    broken = Report(incarnation=1, state=AgentState.FAILED, failure=error, checkpoint=make_checkpoint(30))
    job.plan(9, make_pod(0, broken), make_pod(1, Report(incarnation=1, state=AgentState.RUNNING)))
    assert job.status.incarnation == 1, "the other worker has not exited yet"
    job.plan(10, make_pod(0, broken), make_pod(1, Report(incarnation=1, state=AgentState.FINISHED)))
    assert "other workers have finished" in find(job.status.conditions, ConditionType.FAILED).message


def test_bug_at_another_step_is_retried_in_the_same_pods():
    job = CommandJob()
    for step in (30, 28, 29):
        fail(job, step=step)
    assert (job.status.state, job.status.incarnation, job.status.replacement) == ("Restarting", 4, None)


def test_empty_list_after_a_dead_mount_gets_a_new_pod():
    job = CommandJob()
    fail(job, "OSError: [Errno 116] Stale file handle", FailureClass.STORAGE)
    fail(job, "IndexError: list index out of range")
    assert job.status.last_recovery.response == "ReplacePods"


@pytest.mark.parametrize(
    "first_attempt",
    [
        {"source": "memory"},
        {"attached": replace(TRAINER, reads_own_files=True)},
        {"attached": replace(TRAINER, own_resume_step=20)},
    ],
)
def test_start_without_restore_is_tried_if_it_may_differ(first_attempt):
    job = CommandJob()
    fail(job, **first_attempt)
    fail(job, attached=first_attempt.get("attached", TRAINER))
    assert job.status.torchrun_fallback.cause == f"rank 1 on mnist-1: {TYPO}"
    assert not job.status.progress.metrics


def test_failed_job_counts_from_the_stored_snapshot():
    job = CommandJob()
    fail(job)
    fail(job)
    message = exit_pods(job, 0, 28)  # Only the pod that finishes last finds all parts.
    assert (job.status.stored_snapshot_step, job.status.lost_steps) == (28, 2)
    assert message.startswith("2 failures in a row with the same error at step 30")
    assert "at step 30, 2 steps lost. After a fix, continue from the stored step 28" in message
    job.plan(200)  # The pods are gone.
    assert find(job.status.conditions, ConditionType.FAILED).message == message


def test_advice_keeps_a_claim_that_would_be_deleted():
    job = CommandJob()
    fail(job)
    fail(job)
    job.job = replace(job.job, spec=replace(job.job.spec, claim=ClaimSpec(name="data", is_deleted_with_job=True)))
    assert "dtj mnist disttrain.dev/keep-claim=true && kubectl replace" in exit_pods(job, 0, 28)


def test_job_without_a_stored_step_gets_no_advice():
    job = CommandJob()
    fail(job)
    fail(job)
    assert "After a fix" not in exit_pods(job, 0, 0) and job.status.stored_snapshot_step is None
