"""Carries the history of a stopped local run over to the run that resumes it, as a suspended job keeps its status.

The new run is a new job, whose checks of the stored run apply and whose incarnations count from 1. The failures of the
earlier runs therefore get the incarnation 0.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from disttrain.local.directory import read_job
from disttrain.local.redaction import redact_spec
from disttrain_contract.env import ResumePolicy
from disttrain_operator.core.lifecycle.finish import is_finished
from disttrain_operator.core.model import MAX_EARLIER_FAILURES, CheckResults, Status, TimeBucket
from disttrain_operator.core.reporting.goodput import switch_bucket
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.status import from_wire, to_wire


def add_history(job: dict[str, Any], output_dir: Path) -> dict[str, Any]:
    """Return the job with the history of the unfinished run in its directory, if it continues that run."""
    try:
        earlier = read_job(output_dir)
    except OSError, ValueError:  # The checkpoints do not depend on that file.
        return job
    if not isinstance(earlier, dict) or not _is_same_run(raw.obj(earlier, "spec"), redact_spec(job, job)["spec"]):
        return job
    status = from_wire(earlier.get("status"))
    return job if is_finished(status) else job | {"status": to_wire(_select_history(status))}


def _is_same_run(old: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    if not new.get("checkpoint") or (policy := new["checkpoint"].get("resume")) == ResumePolicy.NEVER:
        return False
    is_unchanged = all(old.get(name) == new.get(name) for name in ("entrypoint", "command", "args"))
    return is_unchanged or policy == ResumePolicy.ALWAYS


def _select_history(status: Status) -> Status:
    """Keep the failures, the time and the state that is known to be lost, but nothing about processes."""
    failures = (*status.earlier_recoveries, *filter(None, [status.last_recovery]))[-MAX_EARLIER_FAILURES:]
    ledger = status.goodput
    if ledger.since is not None:  # A run that was killed has not recorded its stop.
        ledger = switch_bucket(ledger, TimeBucket.SUSPENDED, max(ledger.since, ledger.last_step_at or ledger.since))
    return Status(
        recoveries=status.recoveries,
        earlier_recoveries=tuple(replace(each, incarnation=0, oom_kill=False) for each in failures),
        checks=CheckResults(not_restored=status.checks.not_restored, difference=status.checks.difference),
        goodput=replace(ledger, last_step_at=None),
    )
