"""Decides whether the first training call after an update of the job's code would abandon its state. Does no I/O.

Otherwise, a call that is not recognized starts as it would under torchrun. Whoever updates a job has asked it to
continue, so such a call fails, and the state stays for the next update.
"""

from __future__ import annotations

from collections.abc import Mapping

from disttrain_runtime.checkpoint.framework.calls import CallRecord, describe_other_call, is_same_result


def describe_misfit(call: CallRecord, others: Mapping[str, CallRecord], *, has_other_snapshot: bool) -> str:
    """Return why a call without state must not start over, or an empty string if it is a new training.

    Args:
        call: The call that begins.
        others: The records of the calls that have state, and that this start has not passed yet.
        has_other_snapshot: Whether the pods have a snapshot that this call does not recognize.
    """
    if call.identity.is_trial:  # Its library may have chosen another model, and the user could not undo that.
        return ""
    names = [name for name, record in others.items() if record.is_from_earlier_revision(call)]
    if not names:
        return "it belongs to another training call" if has_other_snapshot else ""
    record = others[max(names)]
    if call.identity.entry is not None and record.position > call.position:
        return ""  # A loop may be a dry run on the way to the interrupted one.
    if record.is_finished and not is_same_result(record, call):
        return ""  # The script may have skipped the finished call.
    return describe_other_call(record, call)
