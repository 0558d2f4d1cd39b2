"""The demo passes only if the job recovered from a killed worker and trained successfully."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

import pytest
import yaml

from dev.demo.__main__ import EPOCHS, render_manifest
from dev.demo.report import print_report
from dev.demo.watcher import DemoOutcome, JobWatcher
from disttrain.sdk import Client, Job, JobDeleted, JobUpdated
from support.api_objects import condition, job

NAN = {"class": "NonFinite", "step": 24, "restoredStep": 1, "source": "memory", "lostSteps": 23}
KILL = {"pod": "digits-2", "step": 188, "restoredStep": 180, "source": "memory", "lostSteps": 8, "recoverSeconds": 1.5}
RECOVERY = {"count": 2, "history": [NAN], "last": KILL}


def make_job(
    step: int, *conditions: dict[str, Any], state: str = "Running", accuracy: float = 0.98, **status: Any
) -> Job:
    progress = {"step": step, "totalSteps": 450, "metrics": {"accuracy": accuracy}}
    return Job(
        job("digits") | {"status": {"state": state, "progress": progress, "conditions": list(conditions), **status}}
    )


def make_succeeded_job(**status: Any) -> Job:
    return make_job(450, condition("Succeeded", "True"), state="Succeeded", **({"recovery": RECOVERY} | status))


def make_outcome(current: Job | None, killed: str | None = "digits-2") -> DemoOutcome:
    return DemoOutcome(job=current, killed=killed, seconds=40.0)


def test_manifest_has_demo_image_and_epochs() -> None:
    spec = yaml.safe_load(render_manifest("demo:dev"))["spec"]
    assert (spec["image"], spec["args"]) == ("demo:dev", ["--epochs", str(EPOCHS), "--lr", "0.004"])


def test_recovered_job_passes_and_shows_figures(capsys: pytest.CaptureFixture[str]) -> None:
    assert print_report(make_outcome(make_succeeded_job()), "demo") is True
    output = capsys.readouterr().out
    for figure in ("0.9800", "450", "NaN", "lost digits-2", "after step 188", "180 (memory) in 1.5 s", "steps: 8"):
        assert figure in output
    assert "disttrain describe digits -n demo" in output
    assert "was not tested" not in output


@pytest.mark.parametrize("accuracy", [0.94, 0.0])
def test_low_accuracy_fails(accuracy: float) -> None:
    assert (
        print_report(
            make_outcome(make_succeeded_job(progress={"step": 450, "metrics": {"accuracy": accuracy}})), "demo"
        )
        is False
    )


def test_missing_accuracy_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert print_report(make_outcome(make_succeeded_job(progress={"step": 450})), "demo") is False
    assert "unknown" in capsys.readouterr().out


def test_run_without_kill_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert print_report(make_outcome(make_succeeded_job(), killed=None), "demo") is False
    assert "before a worker could be killed, so recovery was not tested" in capsys.readouterr().out


@pytest.mark.parametrize(
    "recovery", [None, {"count": 0}, {"count": 1, "last": {"class": "PodLost"}}, {"last": NAN}, {"last": KILL}]
)
def test_run_without_recorded_recovery_fails(
    recovery: dict[str, Any] | None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert print_report(make_outcome(make_succeeded_job(recovery=recovery)), "demo") is False
    assert "No recovery" in capsys.readouterr().out


def test_failed_job_shows_reason(capsys: pytest.CaptureFixture[str]) -> None:
    failed = make_job(20, condition("Failed", "True", "BudgetExhausted", "KeyError: 'lr'"), state="Failed")
    assert print_report(make_outcome(failed), "demo") is False
    assert "The job did not succeed: KeyError: 'lr'" in capsys.readouterr().out
    assert print_report(make_outcome(None), "demo") is False
    assert "it was deleted" in capsys.readouterr().out


class FakeClient:
    """A client whose watch yields the given jobs, with None for a deletion, and fails if it is read further."""

    def __init__(self, *jobs: Job | None) -> None:
        self._jobs = jobs

    def watch(self, name: str) -> Iterator[JobUpdated | JobDeleted]:
        for current in self._jobs:
            yield JobUpdated(current) if current is not None else JobDeleted(Job(job(name)))
        raise AssertionError("the watcher should have stopped")


def run_watcher(*jobs: Job | None) -> tuple[DemoOutcome, list[str]]:
    """Run the watcher over a sequence of job updates, and return its outcome and the killed pods."""
    killed: list[str] = []
    return JobWatcher(cast(Client, FakeClient(*jobs)), "digits", killed.append).run(), killed


SAVED = {"checkpoint": {"lastCommitted": {"step": 150, "digest": "sha256:0"}}}


def test_last_worker_is_killed_once_after_first_checkpoint() -> None:
    outcome, killed = run_watcher(
        make_job(100),
        make_job(200, **SAVED),
        make_job(210, **SAVED),
        make_job(220, recovery=RECOVERY),
        make_succeeded_job(),
    )
    assert killed == ["digits-2"]
    assert outcome.killed == "digits-2"
    assert run_watcher(make_job(100), make_succeeded_job())[1] == []
    assert outcome.job is not None and outcome.job.succeeded


def test_no_kill_while_restarting() -> None:
    assert run_watcher(make_job(200, state="Restarting", **SAVED), make_succeeded_job())[1] == []


def test_watch_ends_on_failure() -> None:
    outcome, _ = run_watcher(
        make_job(0, condition("Failed", "True", "EntrypointError", "no module digits"), state="Failed")
    )
    assert outcome.job is not None and outcome.job.failed


def test_watch_ends_on_deletion() -> None:
    assert run_watcher(make_job(20), None)[0].job is None


@pytest.mark.parametrize("reason", ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull"])
def test_watch_ends_on_missing_image(reason: str, capsys: pytest.CaptureFixture[str]) -> None:
    pending = make_job(0, condition("WorkersReady", "False", reason, "trainer:dev was not found"), state=reason)
    outcome, _ = run_watcher(pending)
    assert print_report(outcome, "demo") is False
    assert "trainer:dev was not found; `make image-load`" in " ".join(capsys.readouterr().out.split())


def test_watch_continues_while_unschedulable() -> None:
    pending = make_job(0, condition("WorkersReady", "False", "Unschedulable", "unbound"), state="Unschedulable")
    assert run_watcher(pending, make_succeeded_job())[0].abort_reason is None
