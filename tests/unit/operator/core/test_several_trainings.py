"""Tests what the status says about a restarted command with several trainings, each of which counts steps from 0."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.messages import Instrumentation, RecoveryMode, Restore, Training
from disttrain_operator.core.model import ClaimSpec, Pod, TimeBucket
from support.snapshots import CommandJob, crashed, failed, make_checkpoint, make_pod, make_report

SCRIPT = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART)
FRAMEWORK = Instrumentation(integration="Lightning", recovery=RecoveryMode.CHECKPOINT)
SAVED = replace(make_checkpoint(30), path="/checkpoints/mnist/checkpoints/call-0001/step-00000030")
TUNER = Training(script="a.py", key="loop-1")
FIT = Training(script="a.py", key="call-1", index=1)
FIRST = Training(script="a.py", key="loop-1")
SECOND = Training(script="b.py", key="loop-2", launcher=1)


def train(training: Training, incarnation: int, step: int | None, source: str = "none", **fields: Any) -> Pod:
    """Return a pod whose training has started from step 0 or, given a source, from step 30."""
    call = int(training.key.startswith("call"))
    restore = Restore(
        step=0 if source == "none" else 30, source=source, digest=SAVED.digest, call=call, training=training
    )
    attached = FRAMEWORK if call else SCRIPT
    return make_pod(0, make_report(incarnation, step=step, restore=restore, instrumentation=attached, **fields))


def restart(*pods: Pod) -> CommandJob:
    """Return a job that has failed at step 35, after these reports."""
    job = CommandJob(workers=1, claim=ClaimSpec(name="data"))
    for pod in pods:
        job.plan(10, pod)
    job.plan(20, crashed(0, failure=replace(failed(), step=35)))
    job.events.clear()
    return job


def list_warnings(job: CommandJob, *pods: Pod) -> list[str]:
    for pod in pods:
        job.plan(30, pod)
        job.plan(30, pod)
    return [event.reason for event in job.events if event.warning]


@pytest.mark.parametrize(
    ("source", "lost", "warnings"), [("volume", 5, []), ("none", 35, ["StartedOver", "CommittedMissing"])]
)
def test_recovery_is_that_of_the_call_after_the_tuner(source: str, lost: int, warnings: list[str]) -> None:
    job = restart(train(TUNER, 1, 100), train(FIT, 1, 35, checkpoint=SAVED))
    assert list_warnings(job, train(TUNER, 2, 100)) == [] and job.recovery.recover_seconds is None
    assert sorted(list_warnings(job, train(FIT, 2, 36, source))) == sorted(warnings)
    assert (job.recovery.source, job.recovery.lost_steps, job.recovery.recover_seconds) == (source, lost, 10)


@pytest.mark.parametrize(("source", "lost", "warnings"), [("script", 5, []), ("none", 35, ["StartedOver"])])
def test_recovery_is_that_of_the_second_script(source: str, lost: int, warnings: list[str]) -> None:
    job = restart(train(FIRST, 1, 100), train(SECOND, 1, 35))
    assert list_warnings(job, train(FIRST, 2, 100), train(SECOND, 2, 36, source)) == warnings
    assert (job.recovery.source, job.recovery.lost_steps) == (source, lost)


@pytest.mark.parametrize(
    ("training", "source", "lost"),
    [
        (replace(SECOND, launcher=0), "none", 35),
        (replace(SECOND, key="loop-3"), "none", 35),
        (replace(SECOND, launcher=0, key="loop-3"), "script", 5),
    ],
    ids=["first skipped", "other arguments", "both"],
)
def test_training_is_recognized_in_a_changed_command(training: Training, source: str, lost: int) -> None:
    job = restart(train(FIRST, 1, 100), train(SECOND, 1, 35))
    assert list_warnings(job, train(training, 2, 36, source)) == (["StartedOver"] if source == "none" else [])
    assert job.recovery.lost_steps == lost


def test_script_after_a_recovered_call_misses_no_checkpoint() -> None:
    job = restart(train(FIT, 1, 35, checkpoint=SAVED))
    assert list_warnings(job, train(FIT, 2, 36, "volume"), train(SECOND, 2, 1)) == []


def test_script_after_a_call_is_not_expected_to_recover_from_memory() -> None:
    def train_call(incarnation: int) -> Pod:
        restore = Restore(step=0, source="none", call=1, training=FIT)
        attached = replace(FRAMEWORK, recovery=RecoveryMode.MEMORY)
        return make_pod(0, make_report(incarnation, step=100, restore=restore, instrumentation=attached))

    job = restart(train_call(1), train(SECOND, 1, 35))
    assert job.status.instrumentation == SCRIPT
    assert list_warnings(job, train_call(2), train(SECOND, 2, 31, "script")) == []
    assert (job.status.instrumentation, job.recovery.fallback, job.recovery.recover_seconds) == (SCRIPT, None, 10)


def test_tuner_of_a_restarted_script_keeps_the_mode_of_its_call() -> None:
    job = restart(train(TUNER, 1, 100), train(FIT, 1, 35))
    job.plan(30, train(TUNER, 2, 100))
    assert job.status.instrumentation == FRAMEWORK


def test_script_after_a_recovered_script_repeats_no_steps() -> None:
    job = restart(train(FIRST, 1, 35))
    assert list_warnings(job, train(FIRST, 2, 36, "script"), train(SECOND, 2, 1)) == []
    assert job.status.goodput.current is TimeBucket.PRODUCTIVE


@pytest.mark.parametrize("before", [[], [train(SECOND, 1, None)]], ids=["importing", "in its first step"])
def test_failure_before_the_second_script_trains_loses_nothing(before: list[Pod]) -> None:
    job = restart(train(FIRST, 1, 35), *before)
    assert list_warnings(job, train(SECOND, 2, None), train(SECOND, 2, 1)) == []
    assert (job.recovery.lost_steps, job.recovery.recover_seconds) == (0, 10)


@pytest.mark.parametrize(("source", "warnings"), [("script", []), ("none", ["StartedOver"])])
def test_resume_after_a_suspension_is_that_of_the_second_script(source: str, warnings: list[str]) -> None:
    job = CommandJob(workers=1)
    job.plan(10, train(SECOND, 1, 35))
    for suspend in (True, False):
        job.job = replace(job.job, spec=replace(job.job.spec, suspend=suspend))
        job.plan(20)
    assert list_warnings(job, train(FIRST, 2, 100), train(SECOND, 2, 31, source)) == warnings
