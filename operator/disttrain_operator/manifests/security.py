"""The security settings of a pod: the defaults, which meet the `restricted` Pod Security Standard.

A default never replaces a setting of the job. `permissions` decides whether the job may have that setting.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import Manifest

Raw = Mapping[str, Any]

DEFAULT_USER = 1000
"""The UID of the user in the trainer image."""


def build_security_context(requested: Raw, *, assigned_user_ids: bool = False) -> Manifest:
    """Return a pod's security context, with defaults for the fields that `requested` does not set.

    With `assigned_user_ids`, the user and the groups get no defaults, because the cluster fills them in.
    """
    defaults: Manifest = {
        "runAsNonRoot": requested.get("runAsUser") != 0,
        # Changing the owner of every file of a large volume at each pod start takes minutes.
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    if assigned_user_ids:
        return defaults | dict(requested)
    defaults["fsGroup"] = DEFAULT_USER
    # `runAsNonRoot: false` alone selects the user of the image.
    user = requested.get("runAsUser", None if requested.get("runAsNonRoot") is False else DEFAULT_USER)
    if user is not None:
        defaults |= {"runAsUser": user, "runAsGroup": user}
    return defaults | dict(requested)


def build_container_security_context(requested: Raw | None = None, pod_context: Raw | None = None) -> Manifest:
    """Return a container's security context, with defaults for the fields that `requested` does not set.

    Args:
        requested: The container's own settings.
        pod_context: The result of `build_security_context` for its pod.
    """
    requested = requested or {}
    effective = {**(pod_context or {}), **requested}
    user = effective.get("runAsUser")
    capabilities = raw.obj(requested, "capabilities")
    is_root = user == 0 or (user is None and effective.get("runAsNonRoot") is False)
    is_privileged = requested.get("privileged") is True
    context: Manifest = {"runAsNonRoot": not is_root}
    # The API server does not accept a ban on escalation together with either of these.
    if not is_privileged and not any(c in ("SYS_ADMIN", "CAP_SYS_ADMIN") for c in raw.items(capabilities, "add")):
        context["allowPrivilegeEscalation"] = False
    context |= requested
    if not is_root and not is_privileged:  # Without its usual capabilities, root cannot even install a package.
        context["capabilities"] = {"drop": ["ALL"], **capabilities}
    return context
