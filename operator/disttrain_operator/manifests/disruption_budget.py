"""Builds the spec of a job's PodDisruptionBudget, which lets a drain evict one worker at a time."""

from __future__ import annotations

from datetime import datetime

from disttrain_contract import labels
from disttrain_operator.core import admission
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.lifecycle import gang
from disttrain_operator.core.model import GangPolicy, Job
from disttrain_operator.core.workers import group, program
from disttrain_operator.core.workers.members import member_indices
from disttrain_operator.manifests.meta import Manifest, child_labels


def build_spec(job: Job, policy: GangPolicy, now: datetime) -> Manifest | None:
    """Return the spec, or None if the job has no group that is training or recovering within the policy's timeout.

    A replacement pod is Ready before it has received the training state, so no eviction is allowed during a recovery.
    `maxUnavailable` would not do: it counts from `spec.workers`, which includes no standbys and ignores a shrunk group.
    """
    spec = job.spec
    status = job.status
    is_running = is_true(status.conditions, ConditionType.RUNNING)
    if not is_running and not group.is_reforming(status):
        return None
    if admission.is_kept_on_one_node(job) and spec.workers + spec.standby > 1:
        return None  # A replacement must join the others on the drained node, so all pods have to leave together.
    members = member_indices(job)
    selector: Manifest = {"matchLabels": child_labels(job)}
    # A pod outside the group has no state, and must not count as a reserve that allows a second eviction.
    indices = [str(index) for index in sorted(members)]
    selector["matchExpressions"] = [{"key": labels.WORKER_INDEX, "operator": "In", "values": indices}]
    is_restoring = program.is_managed(spec, status) and not _has_restored(job)
    evictions = 1 if len(members) == 1 or (is_running and not is_restoring) else 0
    if not evictions and (deadline := gang.compute_drain_deadline(status, policy)) is not None and deadline <= now:
        return None
    return {
        "selector": selector,
        "minAvailable": max(0, len(members) - len(status.finished) - evictions),
        "unhealthyPodEvictionPolicy": "AlwaysAllow",
    }


def _has_restored(job: Job) -> bool:
    last = job.status.last_recovery
    return last is None or last.restored_step is not None or program.has_resumed(job.spec, job.status)
