"""The abilities of the job's program: report steps, resume from verified checkpoints, and recover from memory.

The ranks report it while they run, and `Status.instrumentation` keeps it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import PurePosixPath

from disttrain_contract.agent_protocol import Report
from disttrain_contract.messages import MAX_TEXT, Checkpoint, Instrumentation, RecoveryMode, Restore, Training
from disttrain_contract.paths import parse_call_number
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.model import Spec, Status

_MAX_WORKERS = 1024
"""The API's limit on `spec.workers` and on the length of `workerCounts`."""
_STRENGTH = {mode: strength for strength, mode in enumerate(reversed(RecoveryMode))}


def merge_instrumentation(status: Status, reports: Iterable[Report], start: Restore | None) -> Instrumentation | None:
    """Return the program's instrumentation while it trains.

    A rank reports a weaker mode before and after its training loop, and so does every replacement while it starts. A
    weaker mode therefore replaces the known one only if an integration gives a new reason for it, or if `start` shows
    that the command has moved on to a script without an integration.
    """
    known = status.instrumentation
    reported = [report.instrumentation for report in reports if report.instrumentation is not None]
    if not reported:
        return known
    sizes = (attached.fixed_workers for attached in (*reported, known) if attached is not None)
    counts, size_limit = _merge_worker_counts(status, reported, start)
    if all(attached.integration == "Script" for attached in reported) and _trains_own_loop(start, status):
        known = None
    # The Recoverable condition keeps these two.
    selected = replace(_select_mode(known, reported), not_recoverable=None, is_incomplete=False, is_unprotected=False)
    # These hold for one incarnation.
    selected = replace(selected, restart_obstacle="", own_resume_step=0, reads_own_files=False)
    if status.torchrun_fallback is not None:  # The ranks name a variable that the user has not set.
        selected = replace(selected, message="restores were given up (see the condition Recoverable)")
    selected = replace(selected, worker_counts=counts, size_limit=size_limit, awaits_workers=False)
    return replace(selected, fixed_workers=next(filter(None, sizes), None))


def _merge_worker_counts(
    status: Status, reported: Sequence[Instrumentation], start: Restore | None
) -> tuple[tuple[int, ...] | None, str]:
    """Return the sizes of the current training and their reason. They outlast a restart, but not that training."""
    if latest := next((each for each in reported if each.awaits_workers or each.worker_counts), None):
        counts = tuple(count for count in latest.worker_counts or () if 0 < count <= _MAX_WORKERS)[:_MAX_WORKERS]
        return counts or None, latest.size_limit[:MAX_TEXT]
    is_unprotected = any(each.is_unprotected for each in reported) or status.torchrun_fallback is not None
    is_own_loop = all(each.integration == "Script" for each in reported) and _trains_own_loop(start, status)
    known = None if is_unprotected or is_own_loop else status.instrumentation
    return (known.worker_counts, known.size_limit) if known is not None else (None, "")


def _trains_own_loop(start: Restore | None, status: Status) -> bool:
    """Return whether the furthest training of the command is a script's own loop, and has begun."""
    if start is None or start.training is None or status.training is None or not start.training.is_loop:
        return False
    order = _compare_training(start, status.training)
    return order > 0 or (order == 0 and status.training.is_loop)


def _select_mode(known: Instrumentation | None, reported: Iterable[Instrumentation]) -> Instrumentation:
    best = max(reported, key=lambda attached: (_STRENGTH[attached.recovery], bool(attached.message)))
    if known is None or _STRENGTH[best.recovery] >= _STRENGTH[known.recovery]:
        is_explained = known is not None and known.recovery is best.recovery is RecoveryMode.CHECKPOINT
        return known if known is not None and is_explained and not best.message else best
    has_new_reason = best.message not in known.message and best.integration == known.integration
    return best if has_new_reason else known


def reports_steps(spec: Spec, status: Status) -> bool:
    """Return whether the program reports steps, or is expected to once it trains."""
    return spec.runs_task or status.progress is not None or is_managed(spec, status)


def is_managed(spec: Spec, status: Status) -> bool:
    """Return whether the runtime saves and restores the program's state."""
    attached = status.instrumentation
    return spec.runs_task or (attached is not None and attached.recovery is not RecoveryMode.RESTART)


def takes_snapshots(attached: Instrumentation | None) -> bool:
    """Return whether a program with this instrumentation recovers from memory."""
    return attached is not None and attached.recovery is RecoveryMode.MEMORY


def has_state_source(spec: Spec, status: Status) -> bool:
    """Return whether the runtime has a place from which to restore the state, which is storage or a pod's memory."""
    return is_managed(spec, status) and (spec.has_storage or takes_snapshots(status.instrumentation))


def knows_checkpoints(spec: Spec, status: Status) -> bool:
    """Return whether the operator hears of every checkpoint that the program could resume from."""
    return spec.runs_task or (is_managed(spec, status) and spec.has_storage)


def has_resumed(spec: Spec, status: Status) -> bool:
    """Return whether the last failure is over: a step has completed or, without steps, the program runs again."""
    last = status.last_recovery
    if last is None or last.recover_seconds is not None:
        return True
    return not reports_steps(spec, status) and is_true(status.conditions, ConditionType.RUNNING)


def get_call(checkpoint: Checkpoint | None) -> int:
    """Return the number of the `train()` or `fit()` call that wrote a checkpoint, or 0 if there is no such call."""
    return parse_call_number(PurePosixPath(checkpoint.path).parent.name) if checkpoint is not None else 0


def is_earlier_call(restore: Restore, status: Status) -> bool:
    """Return whether a restarted script is passing a training call before the one that it was interrupted in."""
    return restore.is_earlier_call or 0 < restore.call < get_call(status.checkpoint)


def precedes_training(restore: Restore, status: Status) -> bool:
    """Return whether a restarted command is passing a training before the one that it was interrupted in."""
    return is_earlier_call(restore, status) or _compare_training(restore, status.training) < 0


def begins_next_training(restore: Restore, status: Status) -> bool:
    """Return whether a command starts a training that it had not reached before, which loses no steps."""
    return restore.source == "none" and _compare_training(restore, status.training) > 0


def _compare_training(restore: Restore, reached: Training | None) -> int:
    """Return -1, 0 or 1 if the restore belongs to an earlier training than `reached`, to the same or to a later one."""
    training = restore.training
    if training is None or reached is None:
        return 0
    # A command that skips finished trainings and also names a checkpoint changes both the key and the position.
    is_same = training.key == reached.key or training.position == reached.position or restore.source == "script"
    if is_same and training.script == reached.script:
        return 0
    return -1 if training.position < reached.position else 1
