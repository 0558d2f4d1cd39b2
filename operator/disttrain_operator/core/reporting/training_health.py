"""Derives the warnings about the training itself: its loss, its speed and the agreement of its replicas."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    MIN_STEPS_BEFORE_SPIKE,
    Restore,
)
from disttrain_operator.core.conditions import (
    WarningType,
)
from disttrain_operator.core.diagnosis import findings, first_step, hangs
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.reporting.status import (
    NON_FINITE_WEIGHTS,
    REPLICA_DAMAGED,
    has_all_findings,
    has_non_finite_weights,
)
from disttrain_operator.core.reporting.tracebacks import shorten_traceback
from disttrain_operator.core.warnings import clear_warnings, find_warning, set_warning
from disttrain_operator.core.workers import group, program, progress
from disttrain_operator.core.workers.stragglers import choose_shown_factor, describe_straggler

NON_FINITE_VALUES = "NonFiniteValues"
"""See `Finding.may_be_harmless`."""
MAX_STACK_LENGTH = 2500
"""The number of characters at the end of a stack that the Stuck warning shows."""

_DAMAGE_CLASSES = frozenset({FailureClass.NON_FINITE, FailureClass.DIVERGENCE})


def update_loss_spike(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report the latest loss spike until a recovery undoes it. Only the user can tell whether it has done harm."""
    reported = progress.find_progress(observed)
    if reported is None:
        return status
    if (spike := reported.loss_spike) is None:
        if _is_spike_undone(status, progress.find_restore(observed), reported.step):
            return clear_warnings(replace(status, first_spike_step=None), WarningType.LOSS)
        return status
    if find_warning(status, WarningType.LOSS) is None:
        status = replace(status, first_spike_step=spike.step)
    elif status.first_spike_step is not None:
        status = replace(status, first_spike_step=min(status.first_spike_step, spike.step))
    job = observed.job
    message = (
        f"the loss rose to {spike.loss:.4g} at step {spike.step}, from at most {spike.recent_maximum:.4g} in the steps "
        "before it. Training continues. "
    )
    if (step := spike.checkpoint_step) is not None:
        how = f"suspend the job and use `disttrain run --resume {job.name} --from-step {step}`, or recreate it with "
        how += f"spec.checkpoint.resumeFromStep: {step}"
        if observed.is_local:
            how = f"repeat the command with this run's --output-dir and --from-step {step}"
        message += f"The checkpoint of step {step} is kept while there is room. To continue from it, {how}"
    elif job.spec.is_remote_only:  # A new pod does not know the bucket's contents.
        message += "If the bucket has an earlier checkpoint, the last one is kept for `disttrain run --from-step`"
    else:
        message += "No earlier checkpoint could be kept"
    return set_warning(status, WarningType.LOSS, "LossSpike", message, now)


def _is_spike_undone(status: Status, restore: Restore | None, step: int) -> bool:
    """Return whether the ranks, which report no spike at `step`, have computed the first spike's step again."""
    first = status.first_spike_step
    if first is None or restore is None or not restore.step < first < step:
        return False
    if restore.source == progress.UNKNOWN_SOURCE or program.precedes_training(restore, status):
        return False
    last = status.last_recovery
    is_healed = last is not None and last.restored_step == restore.step and last.failure_class in _DAMAGE_CLASSES
    # New ranks need some losses before they notice a spike, so one that is repeated earlier goes unreported.
    return is_healed or first - restore.step > MIN_STEPS_BEFORE_SPIKE


def update_stuck(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report a group that makes no steps, with the stack of the most likely cause if an agent has found a stall."""
    kind = WarningType.STUCK
    if (hang := hangs.find_stall(observed)) is not None:
        stack = (
            f"\n{shorten_traceback(hang.stall.traceback, MAX_STACK_LENGTH).rstrip()}" if hang.stall.traceback else ""
        )
        why = findings.explain_inaction(observed, status, FailureClass.HANG) or findings.announce_restart(
            observed, hang
        )
        message = f"rank {hang.stall.rank} on {hang.pod.name}: {hang.message}{why}{stack}"
        return set_warning(status, kind, "Hang" if hang.is_hung else "NoSteps", message, now)
    if (delay := first_step.describe_delay(observed, status, now)) is not None:
        return set_warning(status, kind, "NoSteps", delay, now)
    # An agent that has not reconnected yet, for example after an operator restart, may still have the stall.
    is_known = all(pod.exit is not None or group.is_ready(pod) for pod in group.member_pods(observed).values())
    return clear_warnings(status, kind) if is_known else status


def update_straggler(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report the straggler of the current incarnation."""
    kind = WarningType.STRAGGLER
    if status.progress is None or progress.find_progress(observed) is None:
        return status
    if (straggler := status.progress.straggler) is not None:
        factor = choose_shown_factor(observed, straggler)
        message = describe_straggler(observed, straggler, factor)
        message += findings.explain_inaction(observed, status, FailureClass.STRAGGLER)
        return set_warning(status, kind, "SlowRank", message, now, factor=factor)
    return clear_warnings(status, kind)


def update_replicas(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report replicas that have begun to differ, until they are seen to agree. A restored state may differ too."""
    kind = WarningType.REPLICAS
    finding = findings.find_reported_damage(observed)
    if finding is not None and finding.failure_class is FailureClass.DIVERGENCE:
        # A difference that names no rank is in most tensors, as when a script lets each replica train on its own.
        # If two equal sides differ again in the repeated steps, neither is known to be the wrong one.
        is_repeated_tie = finding.is_ambiguous and status.find_tolerance(FailureClass.DIVERGENCE) is not None
        reason = REPLICA_DAMAGED if finding.ranks and not is_repeated_tie else "ReplicasDiffer"
        return set_warning(status, kind, reason, findings.describe_damage(observed, status, finding), now)
    reported = progress.find_progress(observed)
    if finding is None and reported is not None and reported.has_equal_replicas and has_all_findings(observed):
        return clear_warnings(status, kind)
    return status


def update_learning(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Report NaN, and steps that do not change the parameters. The job keeps running."""
    kind = WarningType.LEARNING
    reported = progress.find_progress(observed)
    finding = findings.find_reported_damage(observed)
    if finding is not None and finding.failure_class is FailureClass.NON_FINITE:
        if finding.may_be_harmless and has_non_finite_weights(status) and not has_all_findings(observed):
            return status
        reason = NON_FINITE_VALUES if finding.may_be_harmless else NON_FINITE_WEIGHTS
        return set_warning(status, kind, reason, findings.describe_damage(observed, status, finding), now)
    if reported is None:
        return status
    if (known := find_warning(status, kind)) is not None and known.reason in (NON_FINITE_WEIGHTS, NON_FINITE_VALUES):
        return clear_warnings(status, kind) if has_all_findings(observed) else status
    if reported.unchanged_since is not None:
        message = (
            f"the parameters have not changed since step {reported.unchanged_since}. The learning rate or all "
            "gradients are 0, the updates are too small for the parameters' precision, or every step overflows"
        )
        return set_warning(status, kind, "WeightsUnchanged", message, now)
    return clear_warnings(status, kind) if reported.parameters_changed else status
