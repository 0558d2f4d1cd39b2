"""Builds the events.k8s.io/v1 Events that `kubectl describe` shows for a job.

`kube.recorder` calls `build_event` for the events that the planner returns, and sends them to the API server.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime

from disttrain_contract import labels
from disttrain_operator.core.actions import Event
from disttrain_operator.core.model import Job
from disttrain_operator.manifests.meta import Manifest

MAX_NOTE = 1024
"""The API server's limit on a note, in bytes."""


def build_event(job: Job, event: Event, *, transition: str, reporter: str, now: datetime) -> Manifest:
    """Return an Event with a deterministic name, so that recording it twice fails with AlreadyExists.

    Args:
        job: The job that the event is about.
        event: The reason, message and type.
        transition: Identifies the occurrence, usually by the resourceVersion of the status write.
        reporter: The name of the operator's pod.
        now: The time of the event.
    """
    key = "\0".join((job.uid, transition, event.reason, event.message))
    digest = hashlib.sha256(key.encode()).hexdigest()[:16]
    return {
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "metadata": {"name": f"{job.name}.{digest}", "namespace": job.namespace},
        "eventTime": now.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "reportingController": f"{labels.GROUP}/operator",
        "reportingInstance": reporter[:128] or "operator",
        "action": event.reason,
        "reason": event.reason,
        "type": "Warning" if event.warning else "Normal",
        "note": _truncate(event.message),
        "regarding": {
            "apiVersion": labels.API_VERSION,
            "kind": labels.KIND,
            "namespace": job.namespace,
            "name": job.name,
            "uid": job.uid,
        },
    }


def _truncate(text: str, limit: int = MAX_NOTE) -> str:
    """Truncate text to `limit` bytes of UTF-8, which is what the API server counts."""
    encoded = text.encode()
    return text if len(encoded) <= limit else encoded[: limit - 3].decode(errors="ignore") + "…"
