"""Limits a worker pod to its job's own folder of a claim that other jobs may use too."""

from __future__ import annotations

from disttrain_contract import names, paths
from disttrain_operator.core.model import Job
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import Manifest

PARENT_VOLUME = "disttrain-folders"
_CREATE_FOLDER = 'mkdir -p "$0"; exec "$@"'
"""Runs the init container's own command afterwards. If the folder cannot be created, the kubelet tries again."""


def limit_to_job_folder(job: Job, spec: Manifest) -> Manifest:
    """Return the pod spec with only the job's folder mounted in the trainer container, at its usual path.

    The spec is unchanged if the claim was created for the job, or if the job asks for all of it.
    """
    volume = raw.obj(raw.obj(job.raw_spec, "checkpoint"), "volume")
    if not volume.get("claimName") or volume.get("wholeClaim") is True:
        return spec
    root, folder = str(paths.CHECKPOINT_MOUNT), str(paths.job_dir(paths.CHECKPOINT_MOUNT, job.name))

    def limit_mounts(container: Manifest) -> Manifest:
        mounts = []
        for mount in container["volumeMounts"]:
            if mount.get("mountPath") == root:
                mounts.append({"name": PARENT_VOLUME, "mountPath": root, "readOnly": True})
                mounts.append(mount | {"mountPath": folder, "subPath": job.name})
            else:
                mounts.append(mount)
        return container | {"volumeMounts": mounts}

    def create_folder(container: Manifest) -> Manifest:
        # The kubelet would create it as root, which fails or leaves it unwritable on volumes without fsGroup, like NFS.
        return container | {
            "command": ["sh", "-c", _CREATE_FOLDER, folder, *container["command"]],
            "volumeMounts": [*container["volumeMounts"], {"name": "checkpoints", "mountPath": root}],
        }

    return spec | {
        "initContainers": [create_folder(c) if c.get("name") == names.INIT_CONTAINER else c for c in spec["initContainers"]],
        "containers": [limit_mounts(c) if c.get("name") == names.CONTAINER else c for c in spec["containers"]],
        # The parent is read-only, or root could write beside the folder and lose those files with the pod. The kubelet
        # creates nested mount points in a downwardAPI volume, but not in a read-only emptyDir.
        "volumes": [*spec["volumes"], {"name": PARENT_VOLUME, "downwardAPI": {}}],
    }
