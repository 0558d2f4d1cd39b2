"""Checks whether a job can run, before any pod is created, and whether its checkpoint claim is suitable.

`plan` reports a rejection in the Admitted condition and checks again until the job has started.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from disttrain_contract.env import compute_stop_seconds, estimate_handover_seconds
from disttrain_contract.messages import Checkpoint, Progress, SnapshotReport
from disttrain_operator.core.model import Claim, Job, ObservedJob
from disttrain_operator.core.wording import format_count

CONTROLLER_NAME = "disttrain.dev/operator"
"""The value of `spec.managedBy` that selects this operator."""
_WRITABLE_MODES = frozenset({"ReadWriteOnce", "ReadWriteMany", "ReadWriteOncePod"})


@dataclass(frozen=True, slots=True)
class Rejection:
    """The reason and message of a False Admitted condition."""

    reason: str
    message: str
    retryable: bool
    """Whether the cause is outside the job, so that the job starts once it is fixed."""


def find_rejection(observed: ObservedJob) -> Rejection | None:
    """Return the first problem that prevents the job from starting, or None."""
    job = observed.job
    claim = observed.claim
    requested = observed.job.spec.claim
    if job.invalid is not None:
        return Rejection("InvalidSpec", job.invalid, retryable=False)
    if requested is None:
        return None
    name = f"PersistentVolumeClaim {requested.name!r} in namespace {job.namespace!r}"
    modes = claim.access_modes if claim is not None and claim.access_modes else requested.access_modes
    if set(modes) == {"ReadWriteOncePod"} and (pods := job.spec.workers + job.spec.standby) > 1:
        message = f"{name} is ReadWriteOncePod, but {pods} pods must mount it. Use ReadWriteMany or ReadWriteOnce"
        return Rejection("ClaimUnusable", message, retryable=claim is not None)
    if claim is None:
        if requested.size is not None:
            return None  # The operator creates it.
        message = f"spec.checkpoint.volume.claimName: there is no {name}. Create it"
        return Rejection("ClaimNotFound", message, retryable=True)
    if claim.deleting:
        message = f"{name} is being deleted. Wait until it is gone or use another claim"
        return Rejection("ClaimTerminating", message, retryable=True)
    if claim.access_modes and not _WRITABLE_MODES & set(claim.access_modes):
        listed = ", ".join(claim.access_modes)
        message = f"{name} is read-only ({listed}). Checkpoints need a writable claim such as ReadWriteMany"
        return Rejection("ClaimUnusable", message, retryable=True)
    return None


def apply_claim_access_modes(job: Job, claim: Claim | None) -> Job:
    """Return the job with the access modes of its existing claim, which may differ from the modes in the spec."""
    requested = job.spec.claim
    if requested is None or claim is None or not claim.access_modes:
        return job
    return replace(job, spec=replace(job.spec, claim=replace(requested, access_modes=claim.access_modes)))


def is_kept_on_one_node(job: Job) -> bool:
    """Return whether all pods get an affinity to one node, because the volume cannot attach to several.

    A job with a required pod affinity of its own gets none, because one pod would have to match all terms.
    """
    claim = job.spec.claim
    return claim is not None and "ReadWriteMany" not in claim.access_modes and not job.spec.has_pod_affinity


def describe_placement(job: Job) -> str | None:
    """Return a clause about the limits of a job with only a bucket, or with a volume that keeps it on one node."""
    if job.spec.is_remote_only:
        is_single = job.spec.workers + job.spec.standby == 1 and job.spec.min_workers is None
        sharing = "" if is_single else "its pods do not share their job directory, and "
        return f"the job has only a bucket, so {sharing}a lost pod loses the script's files since its last upload"
    claim = job.spec.claim
    if claim is None or "ReadWriteMany" in claim.access_modes or job.spec.workers + job.spec.standby == 1:
        return None
    cause = f"because claim {claim.name} is {' and '.join(claim.access_modes)}, not ReadWriteMany"
    if is_kept_on_one_node(job):
        return f"all pods run on one node, {cause}"
    return f"spec.template.spec.affinity must keep all pods on one node, {cause}"


def check_claim_size(observed: ObservedJob, checkpoint: Checkpoint | None) -> str | None:
    """Return a warning if the claim is too small for `spec.checkpoint.keep` checkpoints of this size plus a new one."""
    claim = observed.claim
    keep = observed.job.spec.keep
    if checkpoint is None or claim is None or claim.capacity_bytes is None or not checkpoint.bytes:
        return None
    required = checkpoint.bytes * (keep + 1)
    if required <= claim.capacity_bytes:
        return None
    return (
        f"claim {claim.name} has {claim.capacity_bytes >> 20} MiB, but {format_count(keep, 'checkpoint')} of "
        f"{checkpoint.bytes >> 20} MiB and one being written need {required >> 20} MiB. Enlarge the claim or lower "
        "spec.checkpoint.keep"
    )


def check_grace_period(
    grace_seconds: int, checkpoint: Checkpoint, progress: Progress | None, *, hands_over: bool = False
) -> str | None:
    """Return a warning if a save that starts at SIGTERM would not finish before the pod is killed.

    With `hands_over`, the job takes snapshots and has other pods to keep them.
    """
    available = compute_stop_seconds(grace_seconds)
    if checkpoint.seconds <= available:
        return None
    step_seconds = 1 / progress.steps_per_second if progress is not None and progress.steps_per_second else 0.0
    # The ranks finish their step, and an earlier save may still be in progress.
    advice = _suggest_grace_period(2 * checkpoint.seconds + step_seconds)
    loss = "can lose the steps since the last checkpoint"
    effect = f"stopping all pods {loss}. Draining one pod loses none" if hands_over else f"a stop or a drain {loss}"
    return (
        f"a save took {checkpoint.seconds:.1f} s, but the grace period of {grace_seconds} s leaves {available:g} s, so "
        f"{effect}. {advice}"
    )


def check_handover(grace_seconds: int, snapshot: SnapshotReport) -> str | None:
    """Return a warning if a snapshot that starts at SIGTERM may not reach the other pods before its pod is killed."""
    available = compute_stop_seconds(grace_seconds)
    transfer_seconds = snapshot.transfer_seconds or 0.0
    if (needed := estimate_handover_seconds(snapshot.pause_seconds, transfer_seconds)) <= available:
        return None
    interval = f"{snapshot.every_steps} steps" if snapshot.every_steps else f"{snapshot.every_seconds or 0:.0f} s"
    return (
        f"a snapshot took {snapshot.pause_seconds + transfer_seconds:.1f} s to reach the other pods, and the grace "
        f"period of {grace_seconds} s leaves {available:g} s. Unless a checkpoint finishes in that time, a drain can "
        f"lose the steps since the last complete snapshot, which is taken every {interval}. "
        f"{_suggest_grace_period(needed + transfer_seconds)}"  # An earlier transfer may still be in progress.
    )


def _suggest_grace_period(seconds: float) -> str:
    needed = math.ceil(min(seconds + 3, 86400) / 30) * 30
    return (
        f"Set spec.template.spec.terminationGracePeriodSeconds to {needed}, in a new job or while this one is suspended"
    )
