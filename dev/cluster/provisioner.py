"""The local cluster's volume provisioner, which runs as a process next to the control plane.

The controller manager's built-in provisioner creates directories that only root can write, and fsGroup does not apply
to hostPath volumes. This one creates world-writable directories, size-limited file systems and read-only ones. Each
pass lists all claims and volumes and executes `volumes.plan`; watches only trigger the next pass.
"""

from __future__ import annotations

import http.client
import shutil
import sys
import threading
import time
from pathlib import Path
from typing import assert_never

from dev.cluster.api import Api, ApiError, get_url_path
from dev.cluster.command import ClusterError, run
from dev.cluster.paths import Paths, current_paths
from dev.cluster.render import READ_ONLY_CLASS, SHARED_CLASS
from dev.cluster.volumes import MIN_SIZED_BYTES, CreateVolume, RemoveVolume, VolumeAction, plan

CLAIMS = "/api/v1/persistentvolumeclaims"
VOLUMES = get_url_path("PersistentVolume")
# Watches are renewed at this interval, and failed actions are retried after the pause.
WATCH_SECONDS = 300
PAUSE_SECONDS = 3.0


def main() -> None:
    """Run until killed."""
    paths = current_paths()
    api = Api(paths.pki)
    changed = threading.Event()
    for path in (CLAIMS, VOLUMES):
        threading.Thread(target=_wake_on_change, args=(api, path, changed), daemon=True).start()
    while True:
        changed.clear()
        try:
            finished = reconcile(api, paths)
        except (ApiError, OSError, http.client.HTTPException) as error:
            _log(f"the API server is unreachable: {error}")
            finished = False
        changed.wait(timeout=None if finished else PAUSE_SECONDS)


def reconcile(api: Api, paths: Paths) -> bool:
    """Run one pass, and return False if an action failed and must be retried."""
    finished = True
    claims = api.get(CLAIMS)["items"]
    volumes = api.get(VOLUMES)["items"]
    for action in plan(claims, volumes, str(paths.volumes)):
        try:
            execute(api, action)
        except (ClusterError, OSError, ApiError) as error:
            _log(f"{action.volume}: {error}")
            finished = False
    return finished


def execute(api: Api, action: VolumeAction) -> None:
    """Execute one action. It is idempotent."""
    match action:
        case CreateVolume():
            create_storage(action)
            try:
                api.request("POST", VOLUMES, action.object)
            except ApiError as error:
                if error.status != http.client.CONFLICT:
                    raise
            _log(f"{action.claim}: {action.storage_class} of {action.size} bytes at {action.folder}")
        case RemoveVolume():
            delete_storage(Path(action.folder))
            api.request("DELETE", f"{VOLUMES}/{action.volume}")
            _log(f"{action.volume}: deleted")
        case _:
            assert_never(action)


def create_storage(action: CreateVolume) -> None:
    """Create the volume's directory or file system. It is world-writable, so pods of any user can share it."""
    folder = Path(action.folder)
    folder.mkdir(exist_ok=True)
    if action.storage_class == SHARED_CLASS:
        folder.chmod(0o777)
    elif not folder.is_mount():
        _mount_file_system(folder, max(action.size, MIN_SIZED_BYTES), action.storage_class == READ_ONLY_CLASS)


def _mount_file_system(folder: Path, size: int, read_only: bool) -> None:
    """Create and mount a file system in a sparse file, which uses disk space only as it fills."""
    image = _get_image_path(folder)
    with image.open("wb") as file:
        file.truncate(size)
    # Without a journal and reserved blocks, the job can use all of a small volume.
    run(["mkfs.ext4", "-q", "-F", "-m", "0", "-O", "^has_journal", str(image)])
    run(["mount", "-o", "loop,noatime", str(image), str(folder)])
    (folder / "lost+found").rmdir()
    folder.chmod(0o777)
    if read_only:
        # A remount would not propagate to the nodes' mount namespaces.
        run(["umount", str(folder)])
        run(["mount", "-o", "loop,ro", str(image), str(folder)])


def delete_storage(folder: Path) -> None:
    """Unmount and delete a volume's data."""
    if folder.is_mount():
        run(["umount", "--lazy", str(folder)])
    _get_image_path(folder).unlink(missing_ok=True)
    shutil.rmtree(folder, ignore_errors=True)


def _get_image_path(folder: Path) -> Path:
    return folder.with_name(f".{folder.name}.ext4")


def _wake_on_change(api: Api, path: str, changed: threading.Event) -> None:
    while True:
        try:
            for _ in api.watch(path, WATCH_SECONDS):
                changed.set()
        except (ApiError, OSError, ValueError, http.client.HTTPException) as error:
            _log(f"watch of {path}: {error}")
            time.sleep(PAUSE_SECONDS)
        changed.set()


def _log(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
