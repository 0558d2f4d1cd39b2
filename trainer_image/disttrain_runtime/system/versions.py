"""The versions of installed packages. The user's image and command choose them, so they are checked at run time."""

from __future__ import annotations

import os
import re
import site
from contextlib import suppress

from disttrain_runtime.system.wording import choose_wording

MIN_RECOVERY_TORCH = (2, 14)
"""The oldest torch for a `Task`, and for creating a script's group ourselves. It can change the timeout of a group."""


def describe_old_torch(version: str, feature: str, minimum: tuple[int, int] = MIN_RECOVERY_TORCH) -> str | None:
    """Return why a feature is unavailable, or None if this torch is new enough.

    Args:
        version: The value of `torch.__version__`, such as `2.8.0+cu128` or `2.14.0a0+git1234`.
        feature: The subject of the message, such as "spec.entrypoint".
        minimum: The oldest major and minor version that has the feature.
    """
    match = re.match(r"(\d+)\.(\d+)", version)
    if match is None or (int(match[1]), int(match[2])) >= minimum:
        return None
    owner = choose_wording(cluster="the image", local="this Python")
    return f"{feature} needs torch {minimum[0]}.{minimum[1]} or newer, but {owner} has torch {version}"


def list_installed_packages() -> frozenset[str]:
    """Return the names and versions of the packages in the directories to which pip can install."""
    names: set[str] = set()
    for directory in (*site.getsitepackages(), site.getusersitepackages()):
        with suppress(OSError):
            if os.access(directory, os.W_OK):
                names.update(name for name in os.listdir(directory) if name.endswith("-info"))  # noqa: PTH208
    return frozenset(names)
