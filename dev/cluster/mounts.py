"""Manages the mounts below the cluster's state directory and the mount namespace of each node."""

from __future__ import annotations

import shlex
from pathlib import Path

from dev.cluster.command import ClusterError, run

# The kubelet and containerd use these fixed paths. Each node gets private copies, so the host's are not modified.
PRIVATE = ("/var/lib/kubelet", "/var/lib/cni", "/var/log/pods", "/var/log/containers", "/run/containerd", "/run/netns")


def mount_points(mountinfo: str, below: Path) -> list[Path]:
    """Return the mount points at or below a directory, deepest first, from the text of /proc/self/mountinfo."""
    points = []
    for text in mountinfo.splitlines():
        # Spaces and other special characters are escaped in octal.
        point = Path(text.split()[4].encode().decode("unicode_escape"))
        if point == below or below in point.parents:
            points.append(point)
    return sorted(points, key=lambda path: len(path.parts), reverse=True)


def list_mounts(below: Path) -> list[Path]:
    """Return the current mount points at or below a directory, deepest first."""
    return mount_points(Path("/proc/self/mountinfo").read_text(), below)


def ensure_bind(folder: Path, propagation: str) -> None:
    """Bind-mount the directory on itself with the given propagation, unless it is already a mount point."""
    folder.mkdir(parents=True, exist_ok=True)
    if folder not in list_mounts(folder):
        run(["mount", "--bind", str(folder), str(folder)])
        run(["mount", f"--make-{propagation}", str(folder)])


def ensure_namespace(file: Path, private_root: Path) -> None:
    """Create a mount namespace, kept alive by `file`, with private directories at the `PRIVATE` paths.

    Later mounts on the host propagate into it, but its mounts do not propagate to the host.

    An existing namespace gets back any mount that it has lost. Linux detaches a mount when the host's directory is
    removed, for example with another cluster. The kubelets would then share it and delete each other's pod logs.
    """
    if file not in list_mounts(file.parent):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
        run(["unshare", f"--mount={file}", "--propagation", "slave", "true"])
    binds = []
    for number, target in enumerate(PRIVATE):
        source = private_root / str(number)
        source.mkdir(parents=True, exist_ok=True)
        Path(target).mkdir(parents=True, exist_ok=True)
        quoted = shlex.quote(str(source))
        binds.append(f"test {quoted} -ef {target} || mount --bind {quoted} {target}")
    run(["nsenter", f"--mount={file}", "sh", "-ec", "\n".join(binds)])


def unmount_all(below: Path) -> None:
    """Unmount everything at or below a directory. It takes two passes, because mounts can be stacked."""
    for _ in range(2):
        for point in list_mounts(below):
            run(["umount", str(point)], check=False)
    if remaining := list_mounts(below):
        for point in remaining:
            # A busy mount is released when its last user exits.
            run(["umount", "--lazy", str(point)], check=False)
    if remaining := list_mounts(below):
        raise ClusterError(
            f"cannot unmount {', '.join(map(str, remaining))}: stop what is using it (`fuser -vm PATH`) and retry"
        )


def remove_mount_points() -> None:
    """Remove the host directories that served as mount points, if they are empty."""
    for target in PRIVATE:
        path = Path(target)
        if path.is_dir() and target != "/run/netns" and not any(path.iterdir()):
            path.rmdir()
