"""Finds the pods for which an autoscaler is adding a node. Autoscalers publish that only as events."""

from __future__ import annotations

import logging
from datetime import datetime

from disttrain_operator.kube.client import KubeClient
from disttrain_operator.kube.errors import Rejected
from disttrain_operator.kube.kinds import EVENTS
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import parse_time

logger = logging.getLogger(__name__)

_REASONS = ("TriggeredScaleUp", "Nominated")
"""The event reasons of the Cluster Autoscaler and of Karpenter."""


async def read_scale_ups(api: KubeClient, namespace: str) -> dict[str, datetime]:
    """Return the time of the first such event by pod UID, or nothing if the operator may not list events."""
    times: dict[str, datetime] = {}
    try:
        for reason in _REASONS:
            async for event in api.list_objects(EVENTS, namespace, {"fieldSelector": f"reason={reason}"}):
                uid = raw.text(raw.obj(event, "regarding"), "uid")
                if uid and (at := parse_time(event["metadata"].get("creationTimestamp"))):
                    times[uid] = min(at, times.get(uid, at))
    except Rejected as error:
        logger.warning("cannot list events, so jobs do not wait for an autoscaler: %s", error)
    return times
