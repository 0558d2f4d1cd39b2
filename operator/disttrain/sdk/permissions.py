"""The RBAC permissions that each command needs in the job's namespace. A test compares them with the chart's roles."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from disttrain_contract import labels

VIEWER = "disttrain-viewer"
EDITOR = "disttrain-editor"
CLUSTER_VIEWER = "disttrain-cluster-viewer"
_RUNTIMES = labels.RUNTIME_PLURALS[labels.RUNTIME]
_DENIAL = re.compile(r'cannot (\w+) resource "([^"]+)"(?: in API group "([^"]*)")?')


class Permission(NamedTuple):
    """One verb on one resource, such as `create` on `pods/exec`."""

    verb: str
    resource: str
    group: str = ""

    def describe(self) -> str:
        """Return the permission as `kubectl auth can-i` takes it."""
        return f"{self.verb} {self.resource}" + (f".{self.group}" if self.group else "")


def _grant(resource: str, verbs: str) -> tuple[Permission, ...]:
    group = labels.GROUP if resource in (labels.PLURAL, _RUNTIMES) else ""
    return tuple(Permission(verb, resource, group) for verb in verbs.split())


def _join(*parts: tuple[Permission, ...]) -> tuple[Permission, ...]:
    return tuple(dict.fromkeys(permission for part in parts for permission in part))


_CLAIMS = "persistentvolumeclaims"
_FOLLOW = _join(_grant(labels.PLURAL, "get list watch"), _grant("events", "list watch"))
_DESCRIBE = _join(
    _grant(labels.PLURAL, "get"), _grant("pods", "list"), _grant("events", "list"), _grant(_CLAIMS, "get")
)
_POD_LOGS = _join(_grant(labels.PLURAL, "get list watch"), _grant("pods", "get list watch"), _grant("pods/log", "get"))
# An exec over a WebSocket is a GET request. Since Kubernetes 1.35, it needs `create` as well.
_VOLUME = _join(
    _grant(labels.PLURAL, "get list"),
    _grant(_CLAIMS, "get list"),
    _grant("pods", "get list create delete"),
    _grant("pods/exec", "get create"),
    _grant("events", "list"),
)
_SUBMIT = _join(_FOLLOW, _grant(labels.PLURAL, "create patch"))

VIEWER_PERMISSIONS = _join(_FOLLOW, _DESCRIBE, _POD_LOGS, _grant(_RUNTIMES, "get list"))
"""The permissions that are needed to watch jobs and to read the logs of their pods, but not their volumes."""

REQUIRED: Mapping[str, tuple[Permission, ...]] = {
    "run": _join(_SUBMIT, _POD_LOGS, _VOLUME, _grant(labels.PLURAL, "delete"), _grant(_CLAIMS, "create delete")),
    "submit": _SUBMIT,
    "describe": _DESCRIBE,
    "delete": _grant(labels.PLURAL, "get list watch delete"),
    "logs": _join(_POD_LOGS, _VOLUME),
    "ls": _VOLUME,
    "cp": _VOLUME,
    "export": _VOLUME,
    "checkpoints": _VOLUME,
    "dashboard": _join(VIEWER_PERMISSIONS, _VOLUME),
    "doctor": _join(*(_grant(kind, "list") for kind in (labels.PLURAL, _CLAIMS, "resourcequotas", "limitranges"))),
}
"""The permissions by command. The commands that are not listed need no others."""

CLUSTER_PERMISSIONS = (
    Permission("list", "nodes"),
    Permission("list", "storageclasses", "storage.k8s.io"),
    Permission("list", "deviceclasses", "resource.k8s.io"),
)
"""Optional, and not namespaced. They improve the findings of `doctor` and the storage that `run` picks."""


def parse_denial(message: str) -> Permission | None:
    """Return the permission that a 403 response says is missing, or None if it has another cause."""
    if (match := _DENIAL.search(message)) is None:
        return None
    return Permission(match[1], match[2], match[3] or (labels.GROUP if match[2] == labels.PLURAL else ""))


def find_role(permission: Permission) -> str | None:
    """Return the smallest of the chart's roles that grants a permission, or None if none does."""
    if permission in CLUSTER_PERMISSIONS:
        return CLUSTER_VIEWER
    if permission in VIEWER_PERMISSIONS:
        return VIEWER
    return EDITOR if any(permission in required for required in REQUIRED.values()) else None
