"""Tests that the CLI, the SDK and the dashboard show the `Recoverable` condition."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from disttrain.cli.describe import print_local_summary
from disttrain.cli.follow import summary
from disttrain.cli.render.progress_log import ProgressLog
from disttrain.dashboard.views import JobEntry, describe_job
from disttrain.sdk.job import Job
from disttrain.sdk.updates import JobUpdated
from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, Instrumentation, RecoveryMode
from disttrain_operator.manifests.status import to_wire
from support.snapshots import NOW, make_job, make_pod, make_report, run_plan, running

LOSS = f"the optimizer state of model.{'layer.' * 40}weight would be lost. Keep only tensors in the optimizer"


def build_job(losses: tuple[str, ...] | None, *, is_unprotected: bool = False, **fields: Any) -> Job:
    attached = Instrumentation(
        integration="Trainer", recovery=RecoveryMode.MEMORY, not_recoverable=losses, is_unprotected=is_unprotected
    )
    pod = make_pod(0, make_report(instrumentation=attached, **fields))
    status = run_plan(make_job(workers=1, status=running(), runs_task=False), pod).status
    return Job({"metadata": {"name": "mnist"}, "spec": {"command": ["train"]}, "status": to_wire(status)})


def render_summaries(job: Job) -> str:
    output = io.StringIO()
    console = Console(file=output, width=1000)
    summary(job, console)
    print_local_summary(console, job, Path())
    return output.getvalue()


def test_run_warns_of_each_new_loss() -> None:
    log = ProgressLog()
    for losses in ((LOSS,), (LOSS, "model.log would be lost")):
        (line,) = (line for line in log.lines(JobUpdated(build_job(losses))) if line.reason == "StateNotCarried")
        assert line.tone == "bad" and line.message.endswith(losses[-1])


@pytest.mark.parametrize(("losses", "is_recoverable"), [(None, None), ((), True), ((LOSS,), False)])
def test_succeeded_job_shows_result(losses: tuple[str, ...] | None, is_recoverable: bool | None) -> None:
    job = build_job(losses, state=AgentState.FINISHED)
    assert job.succeeded and job.is_recoverable is is_recoverable
    text = render_summaries(job)
    assert ("recoverable" in text) == (losses is not None)
    assert text.count(LOSS) == text.count("may send the job back") == (2 if losses else 0)
    notices = describe_job(JobEntry(id="", job=job, location=""), [], NOW)["notices"]
    assert [(n["level"], n["reason"]) for n in notices] == ([("warning", "StateNotCarried")] if losses else [])


def test_unprotected_job_gets_no_advice_to_require_exactness() -> None:
    text = render_summaries(build_job(None, is_unprotected=True, state=AgentState.FINISHED))
    assert text.count("disttrain_runtime.protect()") == 2 and "--require-exact" not in text


def test_required_exactness_explains_failure() -> None:
    failure = Failure(failure_class=FailureClass.INEXACT, message=LOSS, rank=0, local_rank=0, exit_code=1)
    text = render_summaries(build_job((LOSS,), state=AgentState.FAILED, failure=failure))
    assert "or would lose it" in text and "--require-exact" not in text
