"""Classifies the messages of Kubernetes about a pod that it does not create or cannot start.

`kube` and the SDK call these functions where the text enters. The planner reads only the resulting fields.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from disttrain_operator.core.scheduling import is_volume_wait

INVALID_POD = "InvalidPod"
POD_NOT_ALLOWED = "PodNotAllowed"

_INVALID = re.compile(r'\bPod "[^"]*" is invalid|cannot be handled as a Pod|must not be provided in pod spec')
_NOT_ALLOWED = re.compile(
    r"violates PodSecurity|failed quota: \S+: must specify|"
    r"(maximum|minimum) \S+ usage per (Container|Pod)|limit to request ratio per"
)
_REFUSED_IMAGE = re.compile(
    r"not found|manifest unknown|name unknown|does not exist|unauthorized|forbidden|denied|no match for platform|"
    r"no matching manifest|no basic auth credentials|lookup \S+\.invalid[ :]",
    re.IGNORECASE,
)
_RATE_LIMIT = re.compile(r"too ?many ?requests|rate limit|(rate|QPS) exceeded", re.IGNORECASE)
_MISSING_VOLUME = re.compile(r'(secret|configmap) "[^"]*" not found|references non-existent|hostPath type check failed')
_MISSING_CLAIM = re.compile(r'persistentvolumeclaim "([^"]*)" not found')
_MISSING_REFERENCE = re.compile(r'(serviceaccount|RuntimeClass) "[^"]*" not found|no PriorityClass with name')


@dataclass(frozen=True, slots=True)
class PodRefusal:
    """A refusal to create a pod that lasts until someone changes the job or the cluster."""

    message: str
    reason: str | None = None
    """The reason of the Failed condition, or None if the pod only names an object that does not exist yet."""


@dataclass(frozen=True, slots=True)
class PodWait:
    """Why a pod cannot start, according to the scheduler or the kubelet."""

    reason: str
    """For example ImagePullBackOff or Unschedulable."""
    message: str
    is_image_refused: bool = False
    """Whether a registry's answer is definite. Like `is_rate_limited`, it applies only to the reasons of a pull."""
    is_rate_limited: bool = False
    lacks_volume_source: bool = False
    is_claim_unbound: bool = False
    missing_claim: str | None = None
    explains_nodes: bool = False
    """Whether the message says why the nodes do not fit, and not only that other pods wait."""

    def is_for_volume(self, own_claim: str | None) -> bool:
        """Return whether only a volume is missing. The scheduler can see a new pod before the job's own claim."""
        return self.is_claim_unbound or (own_claim is not None and self.missing_claim == own_claim)


def classify_wait(reason: str, message: str) -> PodWait:
    """Classify the reason and the message of a waiting container, a PodScheduled condition or an event."""
    claim = _MISSING_CLAIM.search(message)
    return PodWait(
        reason,
        message,
        is_image_refused=bool(_REFUSED_IMAGE.search(message)),
        is_rate_limited=bool(_RATE_LIMIT.search(message)),
        lacks_volume_source=bool(_MISSING_VOLUME.search(message)),
        is_claim_unbound=is_volume_wait(message),
        missing_claim=claim[1] if claim else None,
        explains_nodes="nodes are" in message,
    )


def classify_refusal(message: str) -> str | None:
    """Return the reason of the Failed condition for a refused pod, or None if a later attempt may succeed.

    The API server uses the same status codes for both. Anything unknown, including the denial of a webhook or an
    admission policy, counts as temporary, because waiting loses nothing.
    """
    return INVALID_POD if _INVALID.search(message) else POD_NOT_ALLOWED if _NOT_ALLOWED.search(message) else None


def parse_refusal(message: str) -> PodRefusal | None:
    """Return the lasting refusal in a message of the API server, or None if it is temporary."""
    reason = classify_refusal(message)
    return PodRefusal(message, reason) if reason or _MISSING_REFERENCE.search(message) else None
