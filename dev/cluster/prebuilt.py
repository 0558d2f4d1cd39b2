"""Install prebuilt programs from conda-forge, pinned by version and checksum in `dev/locks/`."""

from __future__ import annotations

import hashlib
import platform
import shutil
import sys
from pathlib import Path

from dev.cluster.command import ClusterError
from dev.cluster.download import run_download
from dev.cluster.paths import REPOSITORY, Paths
from dev.cluster.progress import step
from dev.cluster.versions import Bundle

_MARKER = ".installed"


def is_supported() -> bool:
    """Return whether the lock files cover this machine."""
    return (platform.system(), platform.machine()) == ("Linux", "x86_64")


def get_prefix(paths: Paths, bundle: Bundle) -> Path:
    """Return the bundle's installation folder, which changes whenever its lock file does."""
    return paths.root / "prebuilt" / f"{bundle.name}-{hashlib.sha256(bundle.lock.read_bytes()).hexdigest()[:12]}"


def is_installed(paths: Paths, bundle: Bundle) -> bool:
    """Return whether an installation ran to its end and still has all its programs."""
    prefix = get_prefix(paths, bundle)
    return (prefix / _MARKER).exists() and all((prefix / "bin" / name).exists() for name in bundle.programs)


def install(paths: Paths, bundle: Bundle) -> dict[str, Path]:
    """Install the bundle unless it is installed, and return the path of each program by name.

    Raises:
        ClusterError: If a package cannot be downloaded or does not match its checksum.
    """
    prefix = get_prefix(paths, bundle)
    if not is_installed(paths, bundle):
        _download(bundle, prefix)
    return {name: prefix / "bin" / name for name in bundle.programs}


def install_lock(lock: Path, prefix: Path) -> None:
    """Install the packages of a conda lock file, in a process that can be ended if it stalls. Raises ClusterError."""
    run_download([sys.executable, "-m", "dev.conda", str(lock.absolute()), str(prefix.absolute())], cwd=REPOSITORY)


def _download(bundle: Bundle, prefix: Path) -> None:
    with step(f"downloading {bundle.description}"):
        shutil.rmtree(prefix, ignore_errors=True)
        try:
            install_lock(bundle.lock, prefix)
        except ClusterError as error:
            raise ClusterError(
                f"could not install {bundle.description} from conda-forge: {error}\n"
                "Check the network connection and run the command again. To use a mirror, set CONDA_CHANNEL_ALIAS."
            ) from None
        (prefix / _MARKER).touch()
