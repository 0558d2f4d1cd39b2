"""Blames the program for a hang or a lost peer that follows from ranks with different numbers of steps.

A restart would repeat the same steps, and other pods or nodes would not help, so the job fails at once.
"""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import UnevenSteps
from disttrain_operator.core.diagnosis import evidence
from disttrain_operator.core.diagnosis.evidence import Indication
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import ObservedJob
from disttrain_operator.core.workers.members import find_uneven_steps

_OTHER_SIZE = "op.preamble.length <= op.nbytes"
"""gloo aborts with this text if two ranks enter the same collective with different sizes."""
_FIX = (
    "Give all ranks the same number of batches, decide on an early stop with all_reduce, or train inside "
    "DistributedDataParallel.join()"
)


def explain(observed: ObservedJob, cause: MemberFailure) -> MemberFailure | None:
    """Return the failure with its cause in the program, or None if it has nothing to do with uneven steps."""
    uneven = find_uneven_steps(observed)
    if uneven is None or not _follows_from(observed, cause, uneven):
        return None
    message = f"{uneven.message} and need it. {_FIX}. The error was: {cause.message}"
    return replace(cause, failure_class=FailureClass.ENTRYPOINT, message=message, symptom=None, stall=None, suspects=())


def _follows_from(observed: ObservedJob, cause: MemberFailure, uneven: UnevenSteps) -> bool:
    if cause.has_peer_ended or _OTHER_SIZE in f"{cause.message} {cause.traceback}":
        return True
    if cause.failure_class is FailureClass.HANG:
        diagnosis = evidence.diagnose(observed)
        return diagnosis is not None and diagnosis.indication in (Indication.MISMATCH, Indication.DEADLOCK)
    # The rank that has left may have closed its group. A rank that has made a step without it has lost something else.
    return cause.failure_class is FailureClass.NETWORK and cause.step is not None and cause.step <= uneven.step
