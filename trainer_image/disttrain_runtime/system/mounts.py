"""Finds the file system that holds a path."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

MOUNTS = Path("/proc/self/mountinfo")
_BUCKET_SCHEMES = {
    **dict.fromkeys(("s3fs", "mountpoint-s3", "goofys", "geesefs", "tigrisfs", "rclone", "ossfs", "cosfs"), "s3"),
    "gcsfuse": "gs",
    "blobfuse": "az",
    "blobfuse2": "az",
}
"""The FUSE drivers whose locks hold only within one mount. Others, such as CephFS and JuiceFS, have real locks."""
_LOCAL_LOCK_OPTIONS = ("nolock", "local_lock=all", "local_lock=flock", "nobrl", "localflock")
"""The options with which NFS, SMB and Lustre keep the locks of `flock` on the node."""


@dataclass(frozen=True, slots=True)
class Mount:
    """One mounted file system."""

    options: tuple[str, ...] = ()
    driver: str = ""
    """The type of the file system, or the name of its FUSE driver."""

    file_system_options: tuple[str, ...] = ()

    @property
    def local_lock_option(self) -> str | None:
        """The option with which locks hold only on this node, if there is one."""
        return next((option for option in _LOCAL_LOCK_OPTIONS if option in self.file_system_options), None)

    @property
    def bucket_scheme(self) -> str | None:
        """The URL scheme of the bucket, or None if this is not a mounted bucket."""
        return _BUCKET_SCHEMES.get(self.driver)


def find_mount(path: Path, mounts: Path = MOUNTS) -> Mount:
    """Return the mount of an absolute path, which need not exist."""
    found = Mount()
    deepest = 0
    if mounts.exists():
        for line in mounts.read_text(errors="surrogateescape").splitlines():
            fields = line.split(" ")
            point = Path(re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), fields[4]))
            if len(point.parts) >= deepest and path.is_relative_to(point):  # A later mount hides an earlier one.
                kind, source, *rest = fields[fields.index("-") + 1 :]
                # A FUSE driver without a subtype puts its name in the source.
                driver = source if kind == "fuse" else kind.removeprefix("fuse.")
                found = Mount(tuple(fields[5].split(",")), driver, tuple("".join(rest).strip().split(",")))
                deepest = len(point.parts)
    return found
