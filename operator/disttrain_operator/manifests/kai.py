"""Translates a job into the fields of a PodGroup that only the KAI scheduler has.

KAI's pod-grouper would copy its labels and annotations to the group, but our pods bypass it.
"""

from __future__ import annotations

import re

from disttrain_operator.core.admission import is_kept_on_one_node
from disttrain_operator.core.model import GangPolicy, Job
from disttrain_operator.manifests.meta import Manifest

_PREEMPTIBILITY = "kai.scheduler/preemptibility"
_PREEMPTION_DELAY = "kai.scheduler/preemption-delay"
_DURATION = re.compile(r"([0-9]{1,5}[hms]){1,3}")
"""The CRD accepts any string, so only a duration that Go can parse is passed on."""
_TOPOLOGY_ANNOTATIONS = {
    "topology": "kai.scheduler/topology",
    "requiredTopologyLevel": "kai.scheduler/topology-required-placement",
    "preferredTopologyLevel": "kai.scheduler/topology-preferred-placement",
}


def build_group_fields(job: Job, policy: GangPolicy) -> Manifest:
    """Return the fields for preemption and topology. None removes a field."""
    delay = job.template.annotations.get(_PREEMPTION_DELAY, "")
    return {
        "preemptibility": job.template.labels.get(_PREEMPTIBILITY) or job.labels.get(_PREEMPTIBILITY),
        "preemptionDelay": delay if _DURATION.fullmatch(delay) else None,
        # Otherwise KAI deletes the other pods, and their snapshots, when a replacement has waited for a minute.
        "stalenessGracePeriod": "-1s",
        "topologyConstraint": _build_topology_constraint(job, policy),
    }


def _build_topology_constraint(job: Job, policy: GangPolicy) -> Manifest | None:
    # With only a pod affinity, KAI tries the fullest node that has room for the first pod, and then gives up.
    if policy.node_topology and is_kept_on_one_node(job) and job.spec.workers > 1:
        return {"topology": policy.node_topology, "requiredTopologyLevel": "kubernetes.io/hostname"}
    annotations = job.template.annotations
    return {name: annotations[key] for name, key in _TOPOLOGY_ANNOTATIONS.items() if key in annotations} or None
