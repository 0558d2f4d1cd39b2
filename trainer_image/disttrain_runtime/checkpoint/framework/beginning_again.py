"""Decides which states a call gives up when it begins again with other settings, and whether it may. Does no I/O.

A later call may build on the result of an earlier one, so its state is given up too. That is right for a search, whose
next trial starts from nothing in any case. Any other script may have been meant to continue, so it keeps its states and
stops if they stand for much training.
"""

from __future__ import annotations

from collections.abc import Mapping

from disttrain_runtime.checkpoint.continuation import Chooser, Decision, decide_start
from disttrain_runtime.checkpoint.framework.calls import CallRecord
from disttrain_runtime.errors import RunChangedError
from disttrain_runtime.run_record import describe_ways_forward

MAX_SECONDS = 600.0
"""The limit on the age of a call that is no trial of a search, which includes the calls after it."""


def find_displaced(call: CallRecord, others: Mapping[str, CallRecord]) -> tuple[str, str] | None:
    """Return the directory of the call that one without a record begins again, and a noun phrase for the change.

    `others` has the records that this start has not passed.
    """

    def locate(each: CallRecord) -> object:
        identity = each.identity
        loop = identity.entry.loop if identity.entry else ""
        return each.program_without_times, each.position, identity.model, identity.iteration, loop

    name = max((name for name, record in others.items() if locate(record) == locate(call)), default=None)
    if name is None or others[name].is_abandoned:
        return None
    verdict = decide_start(others[name].origin, call.origin)  # A generated name displaces no later call.
    if verdict.decision is Decision.BEGIN_AGAIN:
        return name, verdict.change
    return (name, verdict.doubt) if verdict.doubt and others[name].is_finished else None


def list_given_up(name: str, call: CallRecord, others: Mapping[str, CallRecord]) -> list[str]:
    """Return the directory of a call that begins again, and those of the later calls of its program."""
    program = call.program_without_times
    later = (
        key for key, each in others.items() if each.program_without_times == program and each.position > call.position
    )
    return [name, *(key for key in later if not others[key].is_abandoned)]


def is_too_costly(call: CallRecord, given_up: list[CallRecord], now: float) -> bool:
    """Return whether a call must stop instead of giving up some records, of which the first is its own.

    If all of them have finished, the script may have skipped those calls, and have gone on to a new one.
    """
    is_interrupted = any(not record.is_finished for record in given_up)
    return call.identity.chooser is not Chooser.SEARCH and is_interrupted and now - given_up[0].began_at > MAX_SECONDS


def build_refusal(change: str, image: str) -> RunChangedError:
    """Return the error for a call that `is_too_costly`."""
    return RunChangedError(
        f"the restarted script has {change}, which no edit of a file explains, so its state may belong to another "
        "training. Beginning that call again could repeat more than ten minutes, so the job has stopped and keeps all "
        f"that it has stored. Give the script the same settings in each start. {describe_ways_forward(image)}"
    )
