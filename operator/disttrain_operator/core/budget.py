"""The failure budget (`spec.recovery.budget`), and the detection of errors that a restart cannot fix.

`restart` charges failures to the budget. Charges expire after the budget's window, and training progress clears them.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_operator.core import conditions, program
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Recovery, Spec, Status

SAME_ERROR_LIMIT = 3
"""The number of consecutive failures without progress after which a repeated error fails the job."""
UNCHARGED_HARDWARE_FAULTS = 3
"""The number of hardware faults that are not charged while training gets no further."""
REFILL_RUN_TIME = timedelta(hours=1)
"""Running this long without a failure refills the budget, even if the job reports no steps or checkpoints."""
MIN_COMMAND_RUN_TIME = timedelta(minutes=1)
"""A command whose steps are unknown and that fails sooner than this has probably not made progress."""

_DETERMINISTIC_CLASSES = frozenset(
    {FailureClass.CODE, FailureClass.OOM, FailureClass.NON_FINITE, FailureClass.RECOVERY}
)
"""A step is a function of the state, the data and the seed, so these failures recur. Others may be transient."""
_VARIABLE_TEXT = re.compile(
    r"(?P<code>\b(?:code|status|signal|errno|error):? \d+)|0x[0-9a-f]+|(?<![\w.])\d+(?:\.\d+)?(?:e[-+]?\d+)?(?!\w)",
    re.IGNORECASE,
)
"""Addresses and numbers, which differ between ranks. Error codes and digits in names such as `layer2` are retained."""
_TRACEBACK_FRAME = re.compile(r'^ *File ".*", line \d+.*$', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class BudgetUsage:
    """The state of the budget after a failure."""

    charges: tuple[datetime, ...]
    committed_step: int
    """The latest committed step. A commit beyond it refills the budget."""
    without_progress: int
    """The number of consecutive charged failures without progress."""


def charge(spec: Spec, status: Status, *, charged: bool, progressed: bool, now: datetime) -> BudgetUsage:
    """Return the budget after a failure.

    Args:
        spec: The job's spec.
        status: The status before the failure, with `refill` already applied.
        charged: Whether the failure counts against the budget.
        progressed: The result of `has_progressed`.
        now: The time of the failure.
    """
    charges = status.charges
    if spec.budget_window is not None:
        charges = tuple(at for at in charges if now - at < spec.budget_window)
    without_progress = (0 if progressed else status.without_progress) + charged
    return BudgetUsage((*charges, now) if charged else charges, _get_committed_step(status), without_progress)


def refill(spec: Spec, status: Status, now: datetime) -> tuple[datetime, ...]:
    """Return the charges that still count. None remain after a newer commit or after `REFILL_RUN_TIME`."""
    step = _get_committed_step(status)
    is_in_later_call = program.get_call(status.checkpoint) > 1 and step != status.charged_step  # It counts from 0.
    progressed = step > status.charged_step or is_in_later_call or _has_run_for(status, REFILL_RUN_TIME, now)
    return () if spec.refill_on_progress and progressed else status.charges


def has_progressed(spec: Spec, status: Status, now: datetime, step: int | None = None) -> bool:
    """Return whether training has advanced since the last failure. This is true if there has been none.

    Args:
        spec: The job's spec.
        status: The status before the new failure.
        now: The time of the new failure.
        step: The step of the new failure, if known. It can be ahead of the last report.
    """
    last = status.last_recovery
    if last is None:
        return True
    if not program.has_resumed(spec, status):
        # The first report has a repeated step, and the ranks may fail at a new one before the next report.
        is_restored = last.source in ("memory", "volume", "remote")
        return is_restored and (step or 0) > max(last.step or 0, last.restored_step or 0) + 1
    if program.is_managed(spec, status):
        return True
    # The recovery of a script ends with its first step, which may be far behind the step of the failure.
    if last.lost_steps is not None and status.progress is not None:
        return max(status.progress.step, step or 0) > (last.step or 0)
    return _has_run_for(status, MIN_COMMAND_RUN_TIME, now)


def is_hardware_fault_recurring(status: Status, step: int | None) -> bool:
    """Return whether new pods have not helped, because there is no healthy node or the program causes the fault."""
    recorded = filter(None, (*status.earlier_recoveries, status.last_recovery))
    steps = (recovery.step or 0 for recovery in recorded if recovery.failure_class is FailureClass.HARDWARE)
    current = step or (status.progress.step if status.progress is not None else 0)
    return sum(earlier >= current for earlier in steps) >= UNCHARGED_HARDWARE_FAULTS


def describe_repeated_error(usage: BudgetUsage, previous: Recovery | None, current: Recovery) -> str | None:
    """Return a message if the same deterministic error has recurred at the same step, so that the job should fail."""
    if usage.without_progress < SAME_ERROR_LIMIT or current.failure_class not in _DETERMINISTIC_CLASSES:
        return None
    has_location = current.step is not None or current.traceback is not None
    if not has_location and current.inconclusive:
        return None
    if previous is None:
        return None
    # Which allocation fails, and which process the kernel kills, differs between attempts.
    is_out_of_memory = previous.failure_class is current.failure_class is FailureClass.OOM
    if not (is_out_of_memory or is_same_error(previous, current)):
        return None
    step = f" at step {current.step}" if current.step is not None else ""
    cause = "for lack of memory" if is_out_of_memory else f"with the same error{step}"
    return (
        f"{usage.without_progress} failures in a row without progress, the last two {cause}, so the job is not "
        "restarted"
    )


def is_same_error(previous: Recovery, current: Recovery) -> bool:
    """Compare two failures, possibly of different ranks. Messages may differ in numbers if the source line matches."""
    # A step below the restored one is raised to it, which has not happened to the current failure yet.
    was_raised = previous.step_is_lower_bound and previous.step == previous.restored_step
    step = max(current.step or 0, previous.step or 0) if was_raised and previous.step else current.step
    if (previous.failure_class, previous.step) != (current.failure_class, step):
        return False
    causes = {recovery.cause.replace(recovery.pod or "", "", 1) for recovery in (previous, current)}
    # Each rank can notice the same NaN in a different place.
    if previous.cause == current.cause or len(causes) == 1 or current.failure_class is FailureClass.NON_FINITE:
        return True
    fingerprint = _compute_fingerprint(current)
    return fingerprint is not None and fingerprint == _compute_fingerprint(previous)


def _compute_fingerprint(recovery: Recovery) -> tuple[str, int | None, str] | None:
    """Return the normalized message, the exit code and the innermost frame, or None without a traceback."""
    frames = _TRACEBACK_FRAME.findall(recovery.traceback or "")
    message = _VARIABLE_TEXT.sub(lambda match: match["code"] or "#", recovery.cause)
    return (message, recovery.exit_code, frames[-1]) if frames else None


def _get_committed_step(status: Status) -> int:
    return status.checkpoint.step if status.checkpoint is not None else 0


def _has_run_for(status: Status, duration: timedelta, now: datetime) -> bool:
    running = conditions.find(status.conditions, ConditionType.RUNNING)
    return running is not None and running.status == "True" and now - running.since >= duration
