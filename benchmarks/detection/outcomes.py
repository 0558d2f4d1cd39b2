"""Logs what the runtime records and reports in a rank, so that each recovery of a job has a verdict of its own.

The recorded steps are also judged by the comparison of `BASELINE`, which is read from the Git history.
"""

from __future__ import annotations

import functools
import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from types import ModuleType
from typing import Any

from benchmarks.detection.trial import get_rank_file
from disttrain_contract.losses import StepOutcome
from disttrain_contract.messages import RecoveryReport
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.recovery.repeats.recorder import OutcomeRecorder

BASELINE = "ea9eff8a"


@functools.cache
def log_outcomes() -> None:
    """Write this rank's steps and reports to files from now on."""
    pop_outcomes, report_recovery = OutcomeRecorder.pop_outcomes, Reporter.report_recovery

    def pop(recorder: OutcomeRecorder) -> Iterator[StepOutcome]:
        for outcome in pop_outcomes(recorder):
            _append_row("outcomes", outcome)
            yield outcome

    def report(reporter: Reporter, body: RecoveryReport) -> None:
        _append_row("reports", body)
        report_recovery(reporter, body)

    OutcomeRecorder.pop_outcomes, Reporter.report_recovery = pop, report


def _append_row(name: str, record: Any) -> None:
    with get_rank_file(name).open("a") as file:
        file.write(json.dumps({"pid": os.getpid(), **asdict(record)}) + "\n")


def _read_rows(path: Path) -> list[dict[str, Any]]:
    return list(map(json.loads, path.read_text().splitlines()))


def read_verdicts(folder: Path) -> dict[int, tuple[str, str]]:
    """Return the value of `RecoveryExact` for each restored step on its own, with this code and with `BASELINE`."""
    verdicts = {}
    for step, report in {row["step"]: row for row in _read_rows(folder / "reports-0")}.items():
        ranks = [_replay_baseline(_read_rows(path), step) for path in folder.glob("outcomes-*")]
        old = {
            "difference": any(rank.difference for rank in ranks),
            "doubt": any(rank.drift for rank in ranks),
            "repeated_steps": min(rank.num_equal for rank in ranks) >= _load_baseline().MIN_EQUAL_STEPS,
        }
        verdicts[step] = _judge_report(report), _judge_report(report | old)
    return verdicts


def _judge_report(report: dict[str, Any]) -> str:
    if report["difference"] or report["not_restored"]:
        return "False"
    return "Unknown" if report["doubt"] or report["unchecked"] or not report["repeated_steps"] else "True"


def _replay_baseline(rows: list[dict[str, Any]], restored: int) -> Any:
    old = _load_baseline()
    attempts = defaultdict(list)
    for row in rows:
        if row["step"] > restored:
            outcome = old.StepOutcome(row["step"], row["losses"], row["rates"], old.Precision(row["precision"]))
            attempts[row["pid"]].append(outcome)
    earlier, repeated, *_ = attempts.values()
    comparison = old.StepComparison(earlier)
    for outcome in repeated:
        comparison.add(outcome)
    return comparison


@functools.cache
def _load_baseline() -> Any:
    command = ["git", "show", f"{BASELINE}:trainer_image/disttrain_contract/losses.py"]
    module = sys.modules["baseline_losses"] = ModuleType("baseline_losses")
    exec(subprocess.check_output(command, cwd=Path(__file__).parent), vars(module))  # noqa: S102 - Our own code.
    return module
