"""Limits a worker pod to its job's own folder of a claim that other jobs may use too."""

from __future__ import annotations

from disttrain_contract import paths
from disttrain_operator.core.model import Job
from disttrain_operator.manifests.meta import Manifest

PARENT_VOLUME = "disttrain-folders"
_CREATE_FOLDER = 'mkdir -p "$0"; exec "$@"'
"""Runs the init container's own command afterwards. If the folder cannot be created, the kubelet tries again."""


def limit_to_job_folder(job: Job, spec: Manifest) -> Manifest:
    """Return the pod spec with only the job's folder mounted in the trainer container, at its usual path.

    The spec is unchanged if the claim was created for the job, or if the job asks for all of it. Its first container
    must be the trainer, and its last init container the runtime's.
    """
    if job.spec.claim is None or not job.spec.claim.is_limited_to_job_folder:
        return spec
    root = str(paths.CHECKPOINT_MOUNT)
    folder = str(paths.job_dir(paths.CHECKPOINT_MOUNT, job.name))
    trainer = spec["containers"][0]
    installer = spec["initContainers"][-1]
    whole = next(mount for mount in trainer["volumeMounts"] if mount.get("mountPath") == root)
    mounts = [
        *(mount for mount in trainer["volumeMounts"] if mount is not whole),
        # The parent is read-only, or root could write beside the folder and lose those files with the pod. The kubelet
        # creates nested mount points in a downwardAPI volume, but not in a read-only emptyDir.
        {"name": PARENT_VOLUME, "mountPath": root, "readOnly": True},
        whole | {"mountPath": folder, "subPath": job.name},
    ]
    # The kubelet would create the folder as root, which fails or leaves it unwritable without fsGroup, as on NFS.
    installer = installer | {
        "command": ["sh", "-c", _CREATE_FOLDER, folder, *installer["command"]],
        "volumeMounts": [*installer["volumeMounts"], whole],
    }
    return spec | {
        "initContainers": [*spec["initContainers"][:-1], installer],
        "containers": [trainer | {"volumeMounts": mounts}, *spec["containers"][1:]],
        "volumes": [*spec["volumes"], {"name": PARENT_VOLUME, "downwardAPI": {}}],
    }
