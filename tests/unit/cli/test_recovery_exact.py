"""Tests that the CLI, the SDK and the dashboard show the `RecoveryExact` condition."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
from rich.console import Console

from disttrain.cli.describe import print_local_summary
from disttrain.cli.follow import summary
from disttrain.dashboard.views import JobEntry, describe_job
from disttrain.sdk.job import Job
from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.messages import RecoveryReport
from disttrain_operator.manifests.status import to_wire
from support.snapshots import NOW, make_job, make_pod, make_report, run_plan, running


@pytest.mark.parametrize(
    ("report", "is_exact", "text"),
    [
        (
            RecoveryReport(step=7, checked=("replicas",), repeated_steps=2),
            True,
            "yes (2 repeated steps had the same losses as before; checked: replicas)",
        ),
        (RecoveryReport(step=7, not_restored=("ema",)), False, "no (not restored: ema)"),
        (RecoveryReport(step=7, unchecked=("ema",)), None, "unknown (not checked: ema)"),
    ],
)
def test_succeeded_job_shows_checks(report: RecoveryReport, is_exact: bool | None, text: str) -> None:
    pod = make_pod(0, make_report(2, AgentState.FINISHED, recovery=report))
    status = run_plan(make_job(workers=1, status=running(2)), pod).status
    job = Job({"metadata": {"name": "mnist"}, "spec": {"entrypoint": "a:b"}, "status": to_wire(status)})
    assert job.succeeded
    assert job.is_recovery_exact is is_exact

    output = io.StringIO()
    console = Console(file=output, width=200)
    summary(job, console)
    print_local_summary(console, job, Path())
    assert output.getvalue().count(text) == 2
    assert ("--require-exact" in output.getvalue()) == (is_exact is False)

    (notice,) = describe_job(JobEntry(id="", job=job, location=""), [], NOW)["notices"]
    assert notice["message"] in text
    assert (notice["level"] == "warning") == (is_exact is False)
