"""Tells the runtime on which mounts a changed file is no edit of the user's settings."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from disttrain_contract import env, names
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import Manifest


def add_no_edit_mounts(spec: Manifest) -> Manifest:
    """Return the pod spec with `env.NO_EDIT_MOUNTS` in the trainer, which must be its first container.

    These are the mounts of Secrets, and those to which a user's init container can write. The latter count as a whole,
    because the init container of another pod may write to a shared volume at any time.
    """
    volumes = {volume.get("name"): volume for volume in raw.objects(spec, "volumes")}
    written = [
        _identify_storage(volumes.get(mount.get("name"), {}))
        for container in raw.objects(spec, "initContainers")
        for mount in raw.objects(container, "volumeMounts")
        if container.get("name") != names.INIT_CONTAINER and not mount.get("readOnly")
    ]
    trainer, *others = spec["containers"]
    paths = []
    for mount in raw.objects(trainer, "volumeMounts"):
        volume = volumes.get(mount.get("name"), {})
        is_read_only = any(kind in volume for kind in ("configMap", "projected", "downwardAPI"))
        is_input = _holds_secrets(volume) or (_identify_storage(volume) in written and not is_read_only)
        if is_input and "mountPath" in mount:  # Otherwise the API server refuses the pod, which the job reports.
            paths.append(mount["mountPath"])
    if not paths:
        return spec
    variables = [*raw.items(trainer, "env"), {"name": env.NO_EDIT_MOUNTS, "value": json.dumps(paths)}]
    return spec | {"containers": [trainer | {"env": variables}, *others]}


def _identify_storage(volume: Mapping[str, Any]) -> tuple[str, object]:
    if claim := raw.text(raw.obj(volume, "persistentVolumeClaim"), "claimName"):
        return "claim", claim
    return "volume", volume.get("name")


def _holds_secrets(volume: Mapping[str, Any]) -> bool:
    sources = raw.objects(raw.obj(volume, "projected"), "sources")
    driver = raw.text(raw.obj(volume, "csi"), "driver") or ""
    return "secret" in volume or "secret" in driver or any("secret" in source for source in sources)
