"""The SDK's exceptions, and their construction from API server responses.

DisttrainError        Base class. `.hint` suggests a fix.
├── BadInput          A file or an argument is invalid.
│   └── PickleNotAllowed  An export would have to unpickle files of the job.
├── NoCluster         There is no usable kubeconfig.
├── Unreachable       The API server does not respond.
├── TimedOut          A wait timed out. The operation may still complete.
├── JobFailed         A job that was waited for has failed or was deleted.
├── VolumeError       A claim cannot be mounted, or a file on it cannot be read or written.
│   ├── NoSuchFile    The file does not exist.
│   └── DigestMismatch  The file is damaged.
└── Refused           The API server returned an error (`.status`, `.fields`).
    ├── NotAllowed    401, 403: authentication failed or a permission is missing.
    ├── NotFound      404: the job, namespace or API does not exist.
    ├── Conflict      409: another manager owns the field, or the name is taken.
    ├── Busy          429, 5xx: retry later.
    └── Invalid       400, 422: the job is invalid. `.fields` lists the errors.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from disttrain.sdk.permissions import Permission, find_role, parse_denial


class DisttrainError(Exception):
    """Base class of all SDK errors. `message` gives the cause. `hint` suggests a fix and may be empty."""

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        if hint:
            self.add_note(hint)  # A traceback in a script or a notebook shows notes.


class BadInput(DisttrainError):
    """A file or an argument is invalid."""


class PickleNotAllowed(BadInput):
    """An export would have to unpickle files of the job, and `allow_pickle` was not set."""


class NoCluster(DisttrainError):
    """There is no usable kubeconfig."""


class Unreachable(DisttrainError):
    """The API server does not respond, or the connection was lost."""


class TimedOut(DisttrainError):
    """A wait timed out. The operation may still complete."""


class JobFailed(DisttrainError, RuntimeError):
    """A job has ended, or was deleted, without reaching the status that was waited for."""


class VolumeError(DisttrainError):
    """A claim cannot be mounted, or a file on it cannot be used. Then `path` names it, and `code` is an `errno`.

    Args:
        message: The cause.
        hint: A suggested fix.
    """

    def __init__(self, message: str, *, code: int | None = None, path: str = "", hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.code = code
        self.path = path

    @property
    def is_gone(self) -> bool:
        """Whether the file does not exist, or was deleted or changed while it was being read."""
        return self.code in (errno.ENOENT, errno.ESTALE)


class NoSuchFile(VolumeError):
    """The file or directory does not exist on the volume."""


class DigestMismatch(VolumeError):
    """A file does not match the manifest of its checkpoint, or was changed on its way."""


@dataclass(frozen=True, slots=True)
class FieldError:
    """A validation error for one field.

    Attributes:
        field: Its path, such as `spec.workers`, or an empty string for the whole job.
        message: The problem with its value.
    """

    field: str
    message: str


class Refused(DisttrainError):
    """The API server returned an error, with the HTTP code in `status` and any field errors in `fields`.

    Args:
        message: The cause.
        hint: A suggested fix.
    """

    def __init__(self, message: str, *, status: int, fields: tuple[FieldError, ...] = (), hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.status = status
        self.fields = fields
        self.server_message = message
        for error in fields:
            self.add_note(f"{error.field or 'the job'}: {error.message}")


class NotAllowed(Refused):
    """Authentication failed, or the caller lacks an RBAC permission."""

    @property
    def permission(self) -> Permission | None:
        """The permission that is missing, or None if the request was refused for another reason."""
        return parse_denial(str(self))


class NotFound(Refused):
    """The object, namespace or API does not exist."""


class Conflict(Refused):
    """Another field manager owns a field, or the name is taken."""


class Busy(Refused):
    """The request failed for a temporary reason and can be retried later."""


class Invalid(Refused):
    """The object failed validation."""


NOT_INSTALLED = (
    "install the operator: disttrain unpack && helm install disttrain ./chart -n disttrain-system --create-namespace "
    "--set image.repository=REGISTRY/operator"
)
SKIPPED_RULES = "some validation rules were not checked"
"""The API server's note that validation stopped early. It does not describe an error in the job."""
_STRICT = re.compile(r"(unknown|duplicate) field \"([^\"]+)\"")
# Kubernetes 1.34 and older put the schema type before the message of a failed CEL rule.
_SCHEMA_TYPE = re.compile(r'^(?:null|"object"|"array"): ')
_QUOTED_VALUE = re.compile(r"^(?:Invalid value|Required value|Unsupported value): ")


def from_status(code: int, body: Any) -> Refused:
    """Convert an error response to an exception. The body is a Kubernetes Status, or arbitrary text from a proxy."""
    status: Mapping[str, Any] = body if isinstance(body, Mapping) else {}
    message = str(status.get("message") or body or f"HTTP {code}").strip()
    fields = _parse_field_errors(status, message)
    match code:
        case 400 | 422:
            fields = fields or (FieldError("", message),)
            invalid = Invalid("the API server rejected the job", status=code, fields=fields)
            invalid.server_message = message
            return invalid
        case 401:
            return NotAllowed(message, status=code, hint="your credentials are invalid or have expired; log in again")
        case 403 if "exceeded quota" in message:  # An object count quota frees up when a job is deleted.
            return Busy(message, status=code, hint="delete a finished job, or wait until one is deleted")
        case 403:
            return NotAllowed(message, status=code, hint=_explain_denial(message))
        case 404 if not status.get("details"):
            return NotFound("this cluster does not serve DistTrainJob", status=code, hint=NOT_INSTALLED)
        case 404:
            return NotFound(message, status=code)
        case 409:
            return Conflict(message, status=code, fields=fields)
        case _:
            kind = Busy if code == 429 or code >= 500 else Refused
            return kind(f"the API server returned {code}: {message}", status=code)


def _explain_denial(message: str) -> str:
    if (permission := parse_denial(message)) is None:
        return ""  # An admission policy has refused the request, and the message says why.
    role = find_role(permission)
    fix = f"for the ClusterRole {role}, which grants it" if role else "to grant it"
    return f"you need the permission to {permission.describe()}; ask an administrator {fix}"


def _parse_field_errors(status: Mapping[str, Any], message: str) -> tuple[FieldError, ...]:
    if strict := _STRICT.findall(message):
        return tuple(FieldError(name, f"{kind} field") for kind, name in strict)
    causes = (status.get("details") or {}).get("causes") or ()
    field_errors = (_clean_field_error(str(c.get("field") or ""), str(c.get("message") or "")) for c in causes)
    return tuple(error for error in field_errors if SKIPPED_RULES not in error.message)


def _clean_field_error(name: str, message: str) -> FieldError:
    name = "" if name == "<nil>" else name.lstrip(".")
    message = _QUOTED_VALUE.sub("", message).replace(f"{name} in body ", "") if name else _QUOTED_VALUE.sub("", message)
    return FieldError(name, _SCHEMA_TYPE.sub("", message))
