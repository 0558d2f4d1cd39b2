"""Builds the spec of a job's NetworkPolicy, which keeps other pods away from its unauthenticated ports."""

from __future__ import annotations

from collections.abc import Sequence

from disttrain_contract import labels
from disttrain_operator.core.model import Job
from disttrain_operator.manifests.meta import Manifest


def build_network_policy_spec(job: Job, extra_ingress: Sequence[Manifest]) -> Manifest | None:
    """Return a spec that admits the job's own pods on all ports, because gloo and NCCL choose theirs at random.

    Args:
        job: The job. It gets no policy before it has been admitted.
        extra_ingress: The administrator's further ingress rules.
    """
    if job.status.incarnation == 0:
        return None
    pods = {"matchLabels": {labels.JOB: job.name}}
    own_pods = {"from": [{"podSelector": pods}]}
    return {"podSelector": pods, "policyTypes": ["Ingress"], "ingress": [own_pods, *extra_ingress]}
