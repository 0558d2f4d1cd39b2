"""Was it the program, or something that it needs? A store that is away raises inside the program, too, but is no proof of a bug.

An exception is judged by its last line, `Type: message`. That is all that is left of a script's, and all that torch's loaders keep of
one that was raised in a worker of theirs. In doubt it was not the program: a bug that is tried again costs minutes, an outage that is
taken for a bug costs the job.
"""

from __future__ import annotations

import errno
import re
from pathlib import Path

from disttrain_contract.failures import FailureClass

_NUMBER = re.compile(r"\[Errno (-?\d+)\]")
_DISK = frozenset({errno.EIO, errno.ENOSPC, errno.EROFS, errno.EDQUOT, errno.ESTALE})
_MISTAKES = frozenset(
    {
        errno.EPERM, errno.ENOENT, errno.EBADF, errno.EACCES, errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.EINVAL,
        errno.ENAMETOOLONG, errno.ENOSYS, errno.ENOTEMPTY,
    }
)  # fmt: skip
"""What was asked for makes no sense, and will not the next time. Any other number says that something did not work or answer."""

_TYPES = re.compile(
    r"^(?!tarfile\.|shutil\.)[\w.]*(Connect\w*Error|(Timeout|Disconnected|IncompleteRead)(Error)?"
    r"|(BrokenPipe|ChunkedEncoding|ClientPayload|Protocol|Read|SSL|MaxRetry|ResponseStreaming)Error)(:|$)"
)
"""As Python, requests, urllib3, botocore, aiohttp and httpx name what happens to a connection. A damaged archive is a ReadError, too."""
_WORDS = re.compile(
    r"timed out|(could not|couldn't|cannot|failed to) connect"
    r"|too many requests|internal server error|bad gateway|service unavailable|gateway time"
    r"|occurred \((429|5\d\d|SlowDown|ServiceUnavailable|InternalError|RequestTimeout|Throttling\w*)\)",
    re.IGNORECASE,
)
"""The phrases of HTTP 429 and 5xx and the codes of S3, whichever library passes them on. A number in brackets alone may be a tensor's size."""


_PATH = re.compile(rf"\[Errno {errno.EROFS}\][^']*'([^']+)'")


def is_read_only_mount_error(last_line: str, mounts: Path = Path("/proc/self/mountinfo")) -> bool:
    """Whether the program has tried to write where it may not: into its image, or on a volume that was mounted so. A file system that has
    failed is read-only for all; its mount is not."""
    found = _PATH.search(last_line)
    if found is None:
        return False
    place, options, deepest = Path(found[1]).absolute(), "", -1
    for line in mounts.read_text().splitlines():
        _, _, _, _, point, how, *_ = line.split(" ")
        if len(Path(point).parts) >= deepest and place.is_relative_to(point):  # a later one lies above an earlier one
            options, deepest = how, len(Path(point).parts)
    return "ro" in options.split(",")


def classify_external_error(last_line: str) -> FailureClass | None:
    """`Storage` for a disk or a mount, `Outage` for anything else that the program needs, None for its own fault."""
    if is_read_only_mount_error(last_line):
        return None
    if found := _NUMBER.search(last_line):
        number = int(found[1])
        return FailureClass.STORAGE if number in _DISK else None if number in _MISTAKES else FailureClass.OUTAGE
    return FailureClass.OUTAGE if _TYPES.search(last_line) or _WORDS.search(last_line) else None
