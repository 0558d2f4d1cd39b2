"""Says where a job without a volume has its files."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Bucket:
    """The storage of a deleted job that had only a bucket, and the credentials for it.

    Attributes:
        url: The job's `spec.checkpoint.remote`, without the namespace and the job's name.
        secrets: The names of Secrets whose keys become variables, such as `AWS_ACCESS_KEY_ID` and `AWS_ENDPOINT_URL`.
        service_account: The ServiceAccount that has access to the bucket.
    """

    url: str
    secrets: tuple[str, ...] = ()
    service_account: str | None = None


def get_bucket(spec: Mapping[str, Any]) -> str:
    """Return `spec.checkpoint.remote` if the job has only a bucket, and otherwise an empty string."""
    checkpoint = spec.get("checkpoint") or {}
    return "" if checkpoint.get("volume") else str(checkpoint.get("remote") or "").rstrip("/")
