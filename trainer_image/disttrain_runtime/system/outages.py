"""Distinguishes failures of external dependencies from bugs in the training program.

An unreachable data store raises an exception inside the program, just as a bug does. The rank (`errors`) and the agent
(`agent.diagnosis`) both classify such an exception by its last line, `Type: message`. Programs and libraries wrap
errors in their own, so the same line of each cause, context and group member counts too.

Doubtful cases count as external: retrying a bug wastes minutes, whereas mistaking an outage for a bug ends the job.
"""

from __future__ import annotations

import errno
import re
from pathlib import Path

from disttrain_contract.failures import FailureClass
from disttrain_runtime.system.exception_chain import list_exceptions
from disttrain_runtime.system.mounts import MOUNTS, find_mount

_ERRNO = re.compile(r"\[Errno (-?\d+)\]")
_DISK_ERRNOS = frozenset({errno.EIO, errno.ENOSPC, errno.EROFS, errno.EDQUOT, errno.ESTALE})
_PROGRAM_ERRNOS = frozenset(
    {
        errno.EPERM, errno.ENOENT, errno.EBADF, errno.EACCES, errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.EINVAL,
        errno.ENAMETOOLONG, errno.ENOSYS, errno.ENOTEMPTY,
    }
)  # fmt: skip
"""Errors that mean an invalid request, which would fail again. Any other errno means that a dependency failed."""

_FAILED_WRITE = re.compile(r"PytorchStreamWriter failed writing file|inline_container\.cc.* unexpected pos \d+ vs \d+")
"""The error that `torch.save` raises in the place of the error of the disk."""
_DEAD_MOUNT = re.compile(rf"\[Errno {errno.ENOTCONN}\][^:]*: \w*\(?['\"]")
"""The error that a path gives when its FUSE daemon has ended. Without a path, the error may come from a socket."""

_CONNECTION_ERROR_TYPES = re.compile(
    r"^(?!tarfile\.|shutil\.)[\w.]*(Connect\w*Error|(Timeout|Disconnected|IncompleteRead)(Error)?"
    r"|(BrokenPipe|ChunkedEncoding|ClientPayload|Protocol|Read|SSL|MaxRetry|ResponseStreaming)Error)(:|$)"
)
"""Connection errors of Python, requests, urllib3, botocore, aiohttp and httpx.

Corrupt archives also raise ReadError.
"""
_OUTAGE_PHRASES = re.compile(
    r"timed out|(could not|couldn't|cannot|failed to) connect"
    r"|(could not|couldn't|unable to) resolve host|temporary failure (in name resolution|resolving)"
    r"|connection (refused|reset)|network is unreachable|no route to host|i/o timeout|returned error: (429|5\d\d)"
    r"|too many requests|internal server error|bad gateway|service unavailable|gateway time"
    r"|occurred \((429|5\d\d|SlowDown|ServiceUnavailable|InternalError|RequestTimeout|Throttling\w*)\)",
    re.IGNORECASE,
)
"""Network errors of tools such as curl and git, HTTP 429 and 5xx phrases, and S3 error codes.

A bare number in parentheses is not enough: it may be a tensor size.
"""

_DEAD_LOADER = re.compile(r"RuntimeError: DataLoader worker \(pid")
_CLOSED_SOCKET_ERRORS = ("BrokenPipeError", "ConnectionRefusedError", "ConnectionResetError")

_READ_ONLY_PATH = re.compile(rf"\[Errno {errno.EROFS}\][^']*'([^']+)'")


def is_read_only_mount_error(last_line: str, mounts: Path = MOUNTS) -> bool:
    """Return whether the exception is a write to the image or to a volume that is mounted read-only on purpose.

    A file system that has turned read-only after a fault raises the same error, but its mount options still say `rw`.
    """
    match = _READ_ONLY_PATH.search(last_line)
    return match is not None and "ro" in find_mount(Path(match[1]).absolute(), mounts).options


def find_external_cause(chain: str) -> str:
    """Return the line of the first external error in the text of an exception chain, or "" if there is none."""
    lines = list_exceptions(chain)
    if any(map(_DEAD_LOADER.match, lines)):
        # The rank fetches each batch through a local socket, which the worker's death has closed.
        lines = [line for line in lines if not line.startswith(_CLOSED_SOCKET_ERRORS)]
    return next(filter(classify_external_error, lines), "")


def classify_external_error(last_line: str) -> FailureClass | None:
    """Classify an exception by its last line.

    Returns:
        `STORAGE` for a disk or mount error, `OUTAGE` for any other dependency, or None for an error of the program.
    """
    if is_read_only_mount_error(last_line):
        return None
    if _FAILED_WRITE.search(last_line) or _DEAD_MOUNT.search(last_line):
        return FailureClass.STORAGE
    if match := _ERRNO.search(last_line):
        number = int(match[1])
        return (
            FailureClass.STORAGE
            if number in _DISK_ERRNOS
            else None
            if number in _PROGRAM_ERRNOS
            else FailureClass.OUTAGE
        )
    return (
        FailureClass.OUTAGE if _CONNECTION_ERROR_TYPES.search(last_line) or _OUTAGE_PHRASES.search(last_line) else None
    )
