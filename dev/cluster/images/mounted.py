"""Keeps the demo image's Python environment in a directory of the host, which the build mounts at /opt/venv.

To commit a layer, buildah copies it three times and hashes it more often, which takes a minute for torch. A mounted
directory is not committed, and it can be filled before the base image exists. `storage.read` adds it to the image as
the top layer, so such an image is complete only in the local cluster and must not be pushed.
"""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from dev.cluster.download import run_download
from dev.cluster.paths import LOCKS, REPOSITORY
from dev.cluster.progress import step

VARIANT = "mounted"
"""The value of TORCH_VARIANT that selects the Dockerfile's stage for a mounted environment."""
LABEL = "dev.disttrain.mounted"
"""The label that this stage gives to an image."""
PREFIX = "/opt/venv"
LOCK = LOCKS / "torch-cpu.json"


def get_layer(storage: Path) -> Path:
    """Return the root of the layer that contains the environment, given the root of buildah's storage."""
    return storage.with_name("mounted")


def get_environment(storage: Path) -> Path:
    """Return the directory to mount."""
    return get_layer(storage) / PREFIX.lstrip("/")


def is_installed(storage: Path) -> bool:
    """Return whether an installation of the current lock file ran to its end."""
    record = _get_record_path(storage)
    return record.exists() and record.read_bytes() == LOCK.read_bytes()


def install(storage: Path) -> None:
    """Replace the environment with a new one that has the packages of the lock file."""
    environment = get_environment(storage)
    with step("downloading torch"):
        _get_record_path(storage).unlink(missing_ok=True)
        shutil.rmtree(get_layer(storage), ignore_errors=True)
        command = [sys.executable, str(REPOSITORY / "dev/conda.py"), str(LOCK), str(environment), PREFIX]
        # Pods do not run as root and must be able to read the files. The base image takes longer, so it has priority.
        run_download(["sh", "-c", 'umask 022 && exec nice "$@"', "sh", *command])
        # Like the mount, the layer must hide the virtual environment that a lower layer has at this path.
        os.setxattr(environment, "trusted.overlay.opaque", b"y")
        shutil.copyfile(LOCK, _get_record_path(storage))


def _get_record_path(storage: Path) -> Path:
    return storage.with_name("mounted.json")
