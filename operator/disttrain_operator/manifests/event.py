"""Builds the Events that `kubectl describe` shows for a job.

`resources.recorder` calls `build_event` for the events that the planner returns, and sends them to the API server.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime

from disttrain_contract import labels
from disttrain_operator.core.actions import Event
from disttrain_operator.core.model import Job
from disttrain_operator.manifests.meta import Manifest, rfc3339

MAX_MESSAGE = 1024
"""The API server's limit on a message, in bytes."""


def build_event(
    job: Job, event: Event, *, transition: str, reporter: str, now: datetime, index: int | None = None
) -> Manifest:
    """Return an Event with a deterministic name, so that recording it twice fails with AlreadyExists.

    Args:
        job: The job that the event is about.
        event: The reason, message and type.
        transition: Identifies the occurrence, usually by the resourceVersion of the status write.
        reporter: The name of the operator's pod.
        now: The time of the event.
        index: Its position among the events of a status write. Without it, the name does not depend on the time.
    """
    key = "\0".join((job.uid, transition, event.reason, event.message))
    digest = hashlib.sha256(key.encode()).hexdigest()[:16]
    # `lastTimestamp` has whole seconds, within which kubectl shows events in the order of their names.
    order = f"{round(now.timestamp() * 1e6):014x}{index:02x}." if index is not None else ""
    return {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": f"{job.name}.{order}{digest}", "namespace": job.namespace},
        "eventTime": now.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "firstTimestamp": rfc3339(now),
        "lastTimestamp": rfc3339(now),
        "count": 1,
        "reportingComponent": f"{labels.GROUP}/operator",
        "reportingInstance": reporter[:128] or "operator",
        "action": event.reason,
        "reason": event.reason,
        "type": "Warning" if event.warning else "Normal",
        "message": _truncate(event.message),
        "involvedObject": {
            "apiVersion": labels.API_VERSION,
            "kind": labels.KIND,
            "namespace": job.namespace,
            "name": job.name,
            "uid": job.uid,
        },
    }


def _truncate(text: str, limit: int = MAX_MESSAGE) -> str:
    """Truncate text to `limit` bytes of UTF-8, because the API server counts bytes."""
    encoded = text.encode()
    return text if len(encoded) <= limit else encoded[: limit - 3].decode(errors="ignore") + "…"
