"""The errors of API requests. The class determines how a caller reacts.

ClusterError         Retried with a back-off.
├── NotFound         Counts as success for a delete.
├── AlreadyExists    Counts as success for a create, if the job owns the object.
├── Conflict         The object was modified or has another UID. Read it again.
├── Rejected         The request is not allowed. A person must fix the cause.
└── NoResponse       A write may have been applied. The next reconcile finds out.

An invalid spec raises `manifests.errors.SpecError` instead, which is never retried.
"""

from __future__ import annotations

from disttrain_operator.core.pod_problems import POD_NOT_ALLOWED, PodRefusal, parse_refusal
from disttrain_operator.manifests.errors import NotPermitted

MAX_MESSAGE_LENGTH = 4000
"""The server's message can quote any value of a job, and errors are kept in memory until they are retried."""


class ClusterError(Exception):
    """An API request failed. `code` is the HTTP status, if there was a response."""

    def __init__(
        self, message: str, *, code: int | None = None, retry_after: float | None = None, request: str = ""
    ) -> None:
        super().__init__(f"{request}: {message}" if request else message)
        self.message = message
        self.code = code
        self.retry_after = retry_after
        """The seconds from the response's Retry-After header."""


class NotFound(ClusterError):
    """The object does not exist (404)."""


class AlreadyExists(ClusterError):
    """An object of that name already exists (409 on a create)."""


class Conflict(ClusterError):
    """The resourceVersion or the UID precondition does not match (409 on an update or delete)."""


class Rejected(ClusterError):
    """The request is invalid, forbidden, over quota or denied by admission (400, 403, 405 or 422)."""


class NoResponse(ClusterError):
    """The connection was lost or the request timed out."""


_BY_CODE: dict[int, type[ClusterError]] = {
    400: Rejected,
    403: Rejected,
    404: NotFound,
    405: Rejected,
    409: Conflict,
    422: Rejected,
}


def error_from_response(code: int, reason: str, message: str, retry_after: float | None, request: str) -> ClusterError:
    """Return the error for a response. `reason` and `message` come from its Status object."""
    kind = AlreadyExists if reason == "AlreadyExists" else _BY_CODE.get(code, ClusterError)
    return kind(
        message[:MAX_MESSAGE_LENGTH] or reason or str(code), code=code, retry_after=retry_after, request=request
    )


def find_pod_refusal(error: BaseException | None) -> PodRefusal | None:
    """Classify the error with which a pod was not created. Return None if it is temporary."""
    if isinstance(error, NotPermitted):
        return PodRefusal(str(error), POD_NOT_ALLOWED)
    return parse_refusal(error.message) if isinstance(error, ClusterError) else None
