"""Checks that the machine can run the local cluster, and installs missing Debian packages."""

from __future__ import annotations

import fcntl
import os
import platform
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from dev.cluster import budget, cgroups, render
from dev.cluster.command import ClusterError, run, stream
from dev.cluster.download import run_download
from dev.cluster.images import build
from dev.cluster.paths import Paths
from dev.cluster.progress import step
from dev.cluster.versions import Bundle, Tool

NO_APT = "DISTTRAIN_NO_APT"


@dataclass(frozen=True, slots=True)
class Prerequisite:
    """A required program and the Debian package that provides it."""

    program: str  # A name on PATH, or alternative absolute paths separated by "|".
    package: str


NODE = (
    Prerequisite("containerd", "containerd"),
    Prerequisite("ctr", "containerd"),
    Prerequisite("runc", "runc"),
    Prerequisite("iptables", "iptables"),
    Prerequisite("ip", "iproute2"),
    Prerequisite("sysctl", "procps"),
    Prerequisite("nsenter", "util-linux"),
    Prerequisite("mount", "mount"),
    Prerequisite("mkfs.ext4", "e2fsprogs"),
    Prerequisite("|".join(str(folder / "ptp") for folder in render.CNI_PLUGINS), "containernetworking-plugins"),
    Prerequisite("/usr/bin/busybox|/bin/busybox", "busybox-static"),
    Prerequisite("conntrack", "conntrack"),
)
IMAGES = (
    Prerequisite("buildah", "buildah"),
    Prerequisite("mmdebstrap", "mmdebstrap"),
    Prerequisite("/usr/share/keyrings/debian-archive-keyring.gpg", "debian-archive-keyring"),
    Prerequisite("/etc/ssl/certs/ca-certificates.crt", "ca-certificates"),
)
# These are searched as well, because sudo may have kept an unprivileged user's PATH.
SBIN = "/usr/local/sbin:/usr/sbin:/sbin"
# overlayfs does not work on top of these file systems.
UNSUPPORTED_FILE_SYSTEMS = frozenset({"overlayfs", "tmpfs", "ramfs", "nfs", "fuseblk", "v9fs"})
# The bit numbers of capabilities(7).
CAPABILITIES = {"CAP_NET_ADMIN": 12, "CAP_SYS_CHROOT": 18, "CAP_SYS_ADMIN": 21, "CAP_MKNOD": 27}
_MOUNT_OVERLAY = "mkdir low up work root && mount -t overlay -o lowerdir=low,upperdir=up,workdir=work overlay root"


def check_machine(paths: Paths) -> None:
    """Raise ClusterError unless this is Linux, the user is root and the cache's file system supports overlayfs."""
    if platform.system() != "Linux":
        raise ClusterError("the local cluster requires Linux: install Docker and kind, or set KUBECONFIG")
    if os.geteuid() != 0:
        raise ClusterError(
            "the local cluster requires root to create network namespaces and containers. Run the command with sudo, "
            "install Docker and kind, or set KUBECONFIG to an existing cluster."
        )
    os.environ["PATH"] = f"{os.environ.get('PATH', '')}:{SBIN}"
    paths.root.mkdir(parents=True, exist_ok=True)
    kind = run(["stat", "--file-system", "--format=%T", str(paths.root)]).strip()
    if kind in UNSUPPORTED_FILE_SYSTEMS:
        raise ClusterError(
            f"{paths.root} is on a file system that cannot store container images ({kind}): "
            "set DISTTRAIN_CACHE to a directory on ext4, xfs or btrfs"
        )


def check_containers(paths: Paths) -> None:
    """Raise ClusterError if root may not do what a container runtime does, as in an unprivileged container."""
    if cause := _probe_containers(paths):
        raise ClusterError(
            f"containers cannot start here, because {cause}. Use a virtual machine or a privileged container, "
            "or set KUBECONFIG to an existing cluster."
        )


def _probe_containers(paths: Paths) -> str:
    effective = int(re.findall(r"CapEff:\s*(\w+)", Path("/proc/self/status").read_text())[0], 16)
    if missing := [name for name, bit in CAPABILITIES.items() if not effective >> bit & 1]:
        return f"root lacks {' and '.join(missing)}"
    if not any(os.access(hierarchy, os.W_OK) for hierarchy in cgroups.hierarchies()):
        return f"{cgroups.MOUNT} is not writable"
    with tempfile.TemporaryDirectory(dir=paths.root) as folder:
        script = f"unshare --mount --net --pid --fork --mount-proc sh -c '{_MOUNT_OVERLAY} && mknod null c 1 3'"
        probe = subprocess.run(["sh", "-c", script], cwd=folder, capture_output=True, text=True, check=False)
    error = " ".join(probe.stderr.split())
    return f"namespaces, overlay mounts or device files are not available ({error})" if probe.returncode else ""


def ensure_packages(needed: Iterable[Prerequisite], env: Mapping[str, str]) -> None:
    """Install missing packages with apt. Raises ClusterError with instructions if apt is missing or disabled."""
    packages = list_missing_packages(needed)
    if not packages:
        return
    command = f"apt-get install --no-install-recommends {' '.join(packages)}"
    if not shutil.which("apt-get"):
        raise ClusterError(f"missing: {', '.join(packages)} (Debian names). Install them with your package manager.")
    if env.get(NO_APT):
        raise ClusterError(f"missing: {', '.join(packages)}. Install them with: {command} ({NO_APT} is set)")
    quiet = {"DEBIAN_FRONTEND": "noninteractive"}
    title = f"installing {' '.join(packages)} (set {NO_APT}=1 to do it yourself)"
    with step(title) as current, Path(__file__).open() as lock:
        # The demo and the tests install from several processes, and apt-get update does not wait for its own lock.
        fcntl.flock(lock, fcntl.LOCK_EX)
        current.note = "apt-get update"
        apt = ["apt-get", "-o", "DPkg::Lock::Timeout=600"]  # A freshly booted machine may be updating itself.
        run_download([*apt, "update", "-qq"], env=quiet)
        argv = [*apt, "install", "-y", "--no-install-recommends", *packages]
        # Only the download may be interrupted, because an interrupted dpkg needs a repair by hand.
        run_download([*argv, "--download-only"], lambda text: setattr(current, "note", text), env=quiet)
        stream(argv, lambda text: setattr(current, "note", text), env=quiet)
        current.note = ""
    if missing := list_missing_packages(needed):
        raise ClusterError(
            f"programs are still missing after installing {', '.join(missing)}: see the output of apt-get above"
        )


def list_missing_packages(needed: Iterable[Prerequisite]) -> list[str]:
    """Return the packages whose programs are missing."""
    return sorted({item.package for item in needed if not _is_installed(item.program)})


def check_disk(paths: Paths, missing_tools: Iterable[Tool | Bundle], env: Mapping[str, str]) -> None:
    """Raise ClusterError if the disk is too small for the missing tools and images."""
    images_built = any((paths.images / f"{stage}.json").exists() for stage in ("torch", build.DEMO_TARGET))
    variant = build.arguments(env)["TORCH_VARIANT"]
    needed = budget.needed_megabytes(missing_tools, images_built=images_built, variant=variant)
    free = shutil.disk_usage(paths.root).free // 1_000_000
    if text := budget.describe_shortage(free, needed, str(paths.root)):
        raise ClusterError(text)


def _is_installed(program: str) -> bool:
    if "/" in program:
        return any(Path(name).exists() for name in program.split("|"))
    return shutil.which(program, path=f"{os.environ.get('PATH', '')}:{SBIN}") is not None
