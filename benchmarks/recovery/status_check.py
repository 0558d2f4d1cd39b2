"""Compares what a job's status says about its failures with the steps that the script has logged. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from benchmarks.recovery.step_log import StepRecord
from disttrain_contract.losses import MIN_EQUAL_STEPS

TOLERANCE = 1
"""A fault can come between the end of a step and its line in the log."""


def find_false_statements(failures: Sequence[Mapping[str, Any]], logs: Mapping[int, Sequence[StepRecord]]) -> list[str]:
    """Describe each step, restored step and number of lost steps that the logs contradict.

    Args:
        failures: The values that `status.recovery.last` has ended with.
        logs: The records of all ranks, by incarnation.
    """
    if not any(logs.values()):
        return ["the script has logged no step"]
    failed = {failure["incarnation"]: failure for failure in failures}
    problems = []
    for failure in failures:
        start = failure["incarnation"]
        following = min((n for n in (*logs, *failed) if n > start and (n in failed or logs[n])), default=0)
        found = _compare(failure, logs.get(start, ()), logs.get(following, ()), failed.get(following, {}))
        problems += [f"start {start}: {problem}" for problem in found]
    return problems


def _may_be_stop(failure: Mapping[str, Any]) -> bool:
    """After SIGTERM, the ranks save and then make further steps as a check, which the status does not count."""
    cause = failure.get("cause", "")
    is_terminated = "was deleted" in cause or "terminated by the cluster" in cause
    return (is_terminated or failure.get("response") == "LeaveNode") and not failure.get("lostSteps")


def _compare(
    failure: Mapping[str, Any],
    before: Sequence[StepRecord],
    after: Sequence[StepRecord],
    next_failure: Mapping[str, Any],
) -> Iterator[str]:
    step, restored, lost = (failure.get(name) for name in ("step", "restoredStep", "lostSteps"))
    if ends := {record.rank: record.step for record in before}.values():
        uncounted = MIN_EQUAL_STEPS if _may_be_stop(failure) else TOLERANCE
        lowest = 0 if failure.get("stepIsLowerBound") else min(ends) - uncounted
        if not lowest <= (step or 0) <= max(ends) + TOLERANCE:
            yield f"step is {step}, but the script reached step {max(ends)}"
    if restored is None and "recoverSeconds" not in failure:
        return  # The next failure came first.
    if after and restored != after[0].step - 1:
        yield f"restoredStep is {restored}, but the script continued after step {after[0].step - 1}"
    if lost is None and "recoverSeconds" not in failure and next_failure.get("step") == step:
        return  # The next recovery has taken over the lost steps.
    if step is not None and restored is not None and lost != step - restored:
        yield f"lostSteps is {lost}, but step is {step} and restoredStep is {restored}"
