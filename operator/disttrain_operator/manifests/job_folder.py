"""Gives a worker pod's containers the job's directory, and no other job's folder of a claim that several jobs use."""

from __future__ import annotations

import hashlib
import json
from pathlib import PurePosixPath

from disttrain_contract import paths
from disttrain_operator.core.model import Job
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import Manifest

PARENT_VOLUME = "disttrain-folders"
_CREATE_FOLDER = 'mkdir -p "$0"; exec "$@"'
"""Runs the init container's own command afterwards. If the folder cannot be created, the kubelet tries again."""
_LIST_ENTRIES = r'''mkdir -p "$0"; (set -C; cd "$0" && printf '%s\0' * . >{name}) 2>/dev/null; exec "$@"'''
"""Also writes `paths.BEFORE_INIT`, unless an earlier pod has."""


def mount_job_folder(job: Job, spec: Manifest) -> Manifest:
    """Return the pod spec with the job's directory at the same path in the trainer and the user's init containers.

    They see only the job's folder of a claim, unless it was created for the job or the job asks for all of it. An init
    container that mounts the storage itself is left as it is.

    The first container of `spec` must be the trainer, and its last init container the runtime's. That one creates the
    folder, so it moves before the first init container that gets it.
    """
    if not job.spec.has_storage:
        return spec
    root = str(paths.CHECKPOINT_MOUNT)
    folder = str(paths.job_dir(paths.CHECKPOINT_MOUNT, job.name))
    trainer = spec["containers"][0]
    *init_containers, installer = spec["initContainers"]
    whole = next(mount for mount in trainer["volumeMounts"] if mount.get("mountPath") == root)
    receivers = [i for i, each in enumerate(init_containers) if not _mounts_storage(job, spec, each, whole["name"])]
    mounts = [whole]
    volumes = spec["volumes"]
    if job.spec.claim is not None and job.spec.claim.is_limited_to_job_folder:
        mounts = [
            # The parent is read-only, or root could write beside the folder and lose those files with the pod. The
            # kubelet creates nested mount points in a downwardAPI volume, but not in a read-only emptyDir.
            {"name": PARENT_VOLUME, "mountPath": root, "readOnly": True},
            whole | {"mountPath": folder, "subPath": job.name},
        ]
        volumes = [*volumes, {"name": PARENT_VOLUME, "downwardAPI": {}}]
        trainer = trainer | {"volumeMounts": [*(m for m in trainer["volumeMounts"] if m is not whole), *mounts]}
    elif not receivers:  # The agent creates the folder.
        return spec
    script = _CREATE_FOLDER
    if receivers and job.spec.claim is not None and job.run.source is not None:
        script = _LIST_ENTRIES.format(name=_name_listing(job, [init_containers[i] for i in receivers]))
    # The kubelet would create a subPath as root, which fails or leaves it unwritable without fsGroup, as on NFS.
    installer = installer | {
        "command": ["sh", "-c", script, folder, *installer["command"]],
        "volumeMounts": [*installer["volumeMounts"], dict(whole)],
    }
    for position in receivers:
        container = init_containers[position]
        own = raw.items(container, "volumeMounts")
        init_containers[position] = container | {"volumeMounts": [*own, *map(dict, mounts)]}
    init_containers.insert(min(receivers, default=len(init_containers)), installer)
    containers = [trainer, *spec["containers"][1:]]
    return spec | {"initContainers": init_containers, "containers": containers, "volumes": volumes}


def _name_listing(job: Job, containers: list[Manifest]) -> str:
    """Return a name that changes only with the init containers, so that no program runs while the list is written."""
    programs = [[each.get(key) for key in ("name", "image", "command", "args")] for each in containers]
    digest = hashlib.sha256(json.dumps(programs).encode()).hexdigest()[:8]
    return f"{paths.BEFORE_INIT}{job.uid}-{digest}"


def _mounts_storage(job: Job, spec: Manifest, container: Manifest, volume_name: str) -> bool:
    """Return whether a container mounts the job's storage under any name, or has another volume at its path."""
    names = [volume_name]
    for volume in raw.objects(spec, "volumes"):
        claim = raw.text(raw.obj(volume, "persistentVolumeClaim"), "claimName")
        if job.spec.claim is not None and claim == job.spec.claim.name:
            names.append(raw.text(volume, "name") or "")
    for mount in raw.objects(container, "volumeMounts"):
        path = PurePosixPath("/", raw.text(mount, "mountPath") or "")
        if mount.get("name") in names or path.is_relative_to(paths.CHECKPOINT_MOUNT):
            return True
    return False
