"""How many failures a job may have: they age out of a window, and progress forgives them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_operator.core import conditions
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Recovery, Spec, Status

SAME_ERROR_LIMIT = 3
"""A program that fails this often in a row without getting anywhere, and then in the words of the time before, does so by itself:
trying again costs time and GPUs."""

LONG_RUN = timedelta(hours=1)
"""Who has run for so long without a failure has got somewhere, whether or not anybody tells steps or commits. A program that breaks
more often than that needs its owner."""
SHORT_RUN = timedelta(minutes=1)
"""A program that tells no steps and breaks sooner than that has probably done nothing but start."""


@dataclass(frozen=True, slots=True)
class Account:
    """The charges that count, and how long the group has got nowhere."""

    charges: tuple[datetime, ...]
    verified_step: int
    """Newest committed step at the last charge: a later one refills the budget."""
    without_progress: int
    """Charged failures in a row."""


def charge(spec: Spec, status: Status, *, charged: bool, progressed: bool, now: datetime) -> Account:
    """The account after this failure. What progress forgives is gone from `status` already (`refill`)."""
    kept = status.charges
    if spec.budget_window is not None:
        kept = tuple(at for at in kept if now - at < spec.budget_window)
    in_a_row = (0 if progressed else status.without_progress) + charged
    return Account((*kept, now) if charged else kept, _committed(status), in_a_row)


def progressed(spec: Spec, status: Status, now: datetime) -> bool:
    """Whether the group has got anywhere since its last failure."""
    last = status.last_recovery
    if last is None:
        return True
    return last.recover_seconds is not None and (spec.reports_steps or _has_run(status, SHORT_RUN, now))


_REPEATABLE = frozenset({FailureClass.CODE, FailureClass.NON_FINITE})
"""A step is a function of the state, the data and the seed: the same again gives the same. Anything else may be bad luck, or away."""


def stuck(account: Account, last: Recovery | None, this: Recovery) -> str | None:
    """A sentence when trying again cannot help. `last`: the failure before this one."""
    if account.without_progress < SAME_ERROR_LIMIT or last is None or this.failure_class not in _REPEATABLE:
        return None
    if this.step is None and this.traceback is None:
        return None  # an exit code alone tells neither where the program was nor why it ended
    if (last.failure_class, last.step) != (this.failure_class, this.step) or not _is_same(last, this):
        return None
    often = f"failed {account.without_progress} times in a row without progress"
    where = f" at step {this.step}" if this.step is not None else ""
    return f"{often}, again{where} with the same error, so trying again cannot help: {this.cause}"


_VARIES = re.compile(
    r"(?P<code>\b(?:code|status|signal|errno|error):? \d+)|0x[0-9a-f]+|(?<![\w.])\d+(?:\.\d+)?(?:e[-+]?\d+)?(?!\w)",
    re.IGNORECASE,
)
"""Addresses and numbers: each rank words the same error with its own. A code is the error's name, and so is the digit in `layer2`."""
_FRAME = re.compile(r'^ *File ".*", line \d+.*$', re.MULTILINE)


def _is_same(last: Recovery, this: Recovery) -> bool:
    """One error met twice, perhaps by two ranks. Where only the numbers differ, it must also come from the same line."""
    if last.cause == this.cause or this.failure_class is FailureClass.NON_FINITE:  # ranks see one NaN in many places
        return True
    identity = _identity(this)
    return identity is not None and identity == _identity(last)


def _identity(failure: Recovery) -> tuple[str, int | None, str] | None:
    """None: without a line of the program nobody can tell."""
    frames = _FRAME.findall(failure.traceback or "")
    words = _VARIES.sub(lambda found: found["code"] or "#", failure.cause)
    return (words, failure.exit_code, frames[-1]) if frames else None


def refill(spec: Spec, status: Status, now: datetime) -> tuple[datetime, ...]:
    """The charges that still count now that training has gone on."""
    forgiven = _committed(status) > status.charged_step or _has_run(status, LONG_RUN, now)
    return () if spec.refill_on_progress and forgiven else status.charges


def _committed(status: Status) -> int:
    return status.checkpoint.step if status.checkpoint is not None else 0


def _has_run(status: Status, length: timedelta, now: datetime) -> bool:
    """The present incarnation, all of it."""
    running = conditions.find(status.conditions, ConditionType.RUNNING)
    return running is not None and running.status == "True" and now - running.since >= length
