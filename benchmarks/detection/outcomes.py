"""Logs what the runtime reports in a rank, so that each recovery of a job has a verdict of its own."""

from __future__ import annotations

import functools
import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.detection.trial import get_rank_file
from disttrain_contract.messages import RecoveryReport
from disttrain_runtime.rank.reporting import Reporter


@functools.cache
def log_outcomes() -> None:
    """Write this rank's reports to a file from now on."""
    report_recovery = Reporter.report_recovery

    def report(reporter: Reporter, body: RecoveryReport) -> None:
        with get_rank_file("reports").open("a") as file:
            file.write(json.dumps(asdict(body)) + "\n")
        report_recovery(reporter, body)

    Reporter.report_recovery = report


def read_verdicts(folder: Path) -> dict[int, str]:
    """Return the value of `RecoveryExact` for each restored step on its own. The last report of a step counts."""
    reports = map(json.loads, (folder / "reports-0").read_text().splitlines())
    return {report["step"]: _judge_report(report) for report in reports}


def _judge_report(report: dict[str, Any]) -> str:
    if report["difference"] or report["not_restored"]:
        return "False"
    return "Unknown" if report["doubt"] or report["unchecked"] or not report["repeated_steps"] else "True"
