"""Decides for how long a failed request to remote storage is repeated, and what its last error means for the job.

A denial is often a passing one. A new pod's identity takes some seconds to work, permissions spread slowly, and token
services throttle. It is taken for the user's mistake only if it lasts, and only if the job has never had access.
"""

from __future__ import annotations

import os

OUTAGES = frozenset({"RemoteUnreachable", "RemoteSlow"})
DENIED = "RemoteDenied"
MISTAKES = frozenset({DENIED, "RemoteMissing", "RemoteUnsupported"})
"""The reasons that usually take a change of the job or of the bucket."""


def get_denial_seconds() -> float:
    """Return for how long a denial is waited out."""
    return float(os.environ.get("_DISTTRAIN_DENIAL_SECONDS", "60"))


def may_pass(reason: str, seconds: float) -> bool:
    """Return whether to repeat a request that has been failing for this long."""
    return reason in OUTAGES or (reason == DENIED and seconds < get_denial_seconds())
