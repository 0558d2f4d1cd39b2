"""Combines the messages of all starts and ranks of a `ScriptJob`, as the operator does for the status."""

from __future__ import annotations

from disttrain_contract.env import CheckpointConfig
from disttrain_contract.messages import Instrumentation, RecoveryReport, Restore, merge_not_recoverable
from support.harness.script_job import ScriptJob

DEFAULT_CHECKPOINTS = CheckpointConfig(every_seconds=600, has_default_interval=True)
"""The settings of a job that has chosen no interval, except that no timed save falls into a test."""


def list_recoveries(job: ScriptJob) -> list[RecoveryReport]:
    """Return the last report after each restore that has one."""
    reports, restores = {}, 0
    for rank, _, body in job.reports.messages:
        restores += rank == 0 and isinstance(body, Restore)
        if isinstance(body, RecoveryReport):
            reports[restores] = body
    return list(reports.values())


def assert_all_restored(job: ScriptJob, *, repeated_steps: int) -> None:
    """Assert that no recovery has lost state, and that this many steps in total had their earlier losses."""
    for report in job.reports.of(RecoveryReport):
        assert report.checked, report
        assert not (report.not_restored or report.unchecked or report.doubt or report.difference), report
    assert job.restores[-1].endswith(f" {job.recovery.step}"), "the last restore was not checked"
    counts = [report.repeated_steps for report in list_recoveries(job)]
    assert sum(counts) == repeated_steps, f"{job.restores} repeated {counts} steps"


def list_not_recoverable(job: ScriptJob) -> tuple[str, ...] | None:
    """Return what any rank has said that a recovery would lose, or None if none has tested its state."""
    return merge_not_recoverable(job.reports.of(Instrumentation))
