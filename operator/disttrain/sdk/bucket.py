"""`Bucket` says where a deleted job has its files."""

from __future__ import annotations

from dataclasses import dataclass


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
