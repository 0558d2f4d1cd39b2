"""The labels and owner references of a job's child objects, and the API's timestamp format."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from disttrain_contract import labels

if TYPE_CHECKING:  # The CLI imports this module for `parse_time`, and would start more slowly with the model.
    from disttrain_operator.core.model import Job

Manifest = dict[str, Any]


def build_owner_reference(job: Job) -> Manifest:
    """Return the controller reference that makes the garbage collector delete a child with its job."""
    return {
        "apiVersion": labels.API_VERSION,
        "kind": labels.KIND,
        "name": job.name,
        "uid": job.uid,
        "controller": True,
        "blockOwnerDeletion": True,
    }


def child_labels(job: Job) -> dict[str, str]:
    """Return the labels that every object of a job carries."""
    return {labels.JOB: job.name, labels.MANAGED_BY: labels.MANAGER}


def controller_uid(raw: Mapping[str, Any]) -> str | None:
    """Return the UID of an object's controller, or None if it has none."""
    references = raw.get("metadata", {}).get("ownerReferences")
    if not isinstance(references, list):
        return None
    return next((str(r.get("uid")) for r in references if isinstance(r, dict) and r.get("controller")), None)


def rfc3339(moment: datetime, *, fraction: bool = False) -> str:
    """Format a time in UTC. metav1.Time has whole seconds; `fraction` adds milliseconds for our own fields."""
    moment = moment.astimezone(UTC)
    if fraction:
        return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")


def parse_time(value: object) -> datetime | None:
    """Parse an RFC 3339 timestamp. Return None for any other value."""
    if not isinstance(value, str):
        return None
    try:
        parsed = datetime.fromisoformat(value)
    except ValueError:
        return None
    return parsed if parsed.tzinfo is not None else parsed.replace(tzinfo=UTC)
