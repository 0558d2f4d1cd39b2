"""`api_exact_share` and `api_lines`: the examples for four libraries' trainers, after a kill and a stop."""

from __future__ import annotations

from contextlib import redirect_stdout
from dataclasses import asdict

from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish, record_result
from benchmarks.targets import is_met
from support.scenarios.trainer_examples import LIBRARIES, Outcome, count_added_lines, run_example

_COMMAND = "make bench NAME=protect OPTIONS=trainers"


def measure_trainers() -> None:
    """Run all examples, and publish both targets."""
    outcomes = []
    with create_work_directory() as directory:
        for library in LIBRARIES:
            with redirect_stdout(None):
                outcomes.append(run_example(library, directory / library))
            print(outcomes[-1], flush=True)
    publish_outcomes(outcomes)


def publish_outcomes(outcomes: list[Outcome]) -> None:
    """Record the outcomes, and the lines that each example adds."""
    lines = {library: count_added_lines(library) for library in LIBRARIES}
    exact, total = sum(each.exact_faults for each in outcomes), 2 * len(outcomes)
    rows = [
        [each.library, str(lines[each.library]), f"{each.exact_faults} of 2", each.exact.partition(":")[0]]
        for each in outcomes
    ]
    columns = ("library", "added lines", "exact recoveries", "RecoveryExact")
    groups = {library: [count] for library, count in lines.items()}
    report = Report(columns=columns, rows=rows, groups=groups, label="added lines")
    note = "One job for each library, with a kill in its third epoch and a stop in its fifth."
    result = TargetResult(
        value=exact / total, target=">= 1", met=exact == total, ours=f"{exact} of {total} recoveries",
        baseline="torchrun without faults", n=1, note=note, command=_COMMAND,
    )  # fmt: skip
    publish("api_exact_share", list(map(asdict, outcomes)), report, result, is_full_run=True)
    most = max(lines.values())
    result = TargetResult(
        value=most, target="<= 20", met=is_met(most, "<= 20"), baseline="the same scripts without protection", n=1,
        ours=", ".join(f"{library} {count}" for library, count in lines.items()),
        note="Added and changed lines of code, without blank lines and docstrings.", command=_COMMAND,
    )  # fmt: skip
    record_result("api_lines", result)
