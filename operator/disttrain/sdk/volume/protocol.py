"""The client's side of the conversation with `server`, over the standard input and output of a command in a pod."""

from __future__ import annotations

import errno
import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from importlib import resources
from typing import Any, Literal, Protocol

from disttrain.sdk import errors
from disttrain_contract.paths import CHECKPOINT_MOUNT

IDLE_SECONDS = 120
"""The server and its pod end after this long without a request. The client waits equally long for a reply."""
_LINUX_ERRNOS = {2: errno.ENOENT, 13: errno.EACCES, 20: errno.ENOENT, 28: errno.ENOSPC, 74: errno.EBADMSG}
_LINUX_ERRNOS |= {66: errno.EREMOTE, 116: errno.ESTALE, 122: errno.ENOSPC}
"""The errors that callers handle. The pod runs Linux, whose numbers differ from the numbers on macOS and Windows."""
_BUCKET_PROGRAM = """\
import sys, types
sys.path.insert(0, sys.argv[1])
server = sys.modules["disttrain.sdk.volume.server"] = types.ModuleType("server")
exec({!r}, vars(server))
exec({!r})
"""


class Pipe(Protocol):
    """The standard input and output of a command. Methods raise `Unreachable` once the command or connection ends."""

    def write(self, data: bytes) -> None:
        """Send all of the data."""

    def read(self, seconds: float) -> bytes:
        """Return at least one byte, waiting at most `seconds`."""

    def close(self) -> None:
        """Close the connection."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A file or directory on the volume. A link to another place on the volume counts as its target."""

    name: str
    kind: Literal["file", "directory", "other"]
    size: int
    mtime_ns: int
    mode: int
    uid: int
    gid: int


@cache
def read_server_source(*, is_bucket: bool = False) -> bytes:
    """Return the source text of the server for a claim or a bucket."""
    package = resources.files(__package__)
    source = package.joinpath("server.py").read_bytes()
    if not is_bucket:
        return source
    return _BUCKET_PROGRAM.format(source, package.joinpath("bucket_server.py").read_bytes()).encode()


def build_command(python: str, deadline_file: str = "", *, url: str = "", library: str = "") -> Sequence[str]:
    """Return the command that reads the server from its standard input and runs it.

    For a bucket, `url` is the job's URL and `library` is the directory that has the runtime.
    """
    loader = f"import sys; exec(sys.stdin.buffer.read({len(read_server_source(is_bucket=bool(url)))}))"
    arguments = (str(CHECKPOINT_MOUNT), str(IDLE_SECONDS), *((deadline_file,) if deadline_file else ()))
    if url:
        return (python, "-I", "-c", loader, library, url, *arguments)
    return (python, "-I", "-S", "-c", loader, *arguments)


class Session:
    """One run of the server. After any error but `VolumeError` from the server, it cannot be used again.

    Attributes:
        uid: The user as whom the server runs.
        transferred: The bytes of file contents that were sent or received.
    """

    def __init__(self, pipe: Pipe, seconds: float = IDLE_SECONDS, *, is_bucket: bool = False) -> None:
        """Send the server to a command from `build_command`, and wait at most `seconds` for it to start."""
        self._pipe = pipe
        self._seconds = seconds
        self._buffer = bytearray()
        self.is_idle = False
        """Whether the last request has been answered completely, so that another one can follow."""
        self.transferred = 0
        try:
            pipe.write(read_server_source(is_bucket=is_bucket))
            self.uid = int(self.receive()["result"]["uid"])
        except BaseException:
            pipe.close()
            raise
        self._seconds = IDLE_SECONDS

    def call(self, method: str, **arguments: Any) -> Any:
        """Call a method of the server that sends only a result."""
        self.request(method, **arguments)
        return self.receive()["result"]

    def request(self, method: str, **arguments: Any) -> None:
        """Send a request. The caller must then receive all of its replies."""
        self.is_idle = False
        self._pipe.write(json.dumps({"method": method, **arguments}).encode() + b"\n")

    def write(self, data: bytes) -> None:
        """Send file contents for which the server has asked."""
        self._pipe.write(data)
        self.transferred += len(data)

    def receive(self) -> dict[str, Any]:
        """Return the next reply. If it has the key `data`, the value is the bytes that followed it.

        Raises:
            VolumeError: The request has failed.
            Unreachable: The connection was lost.
        """
        while not (reply := self._receive_line()):
            pass  # The server is working.
        self.is_idle = "result" in reply or "errno" in reply
        if "errno" in reply:
            code = _LINUX_ERRNOS.get(reply["errno"], errno.EIO)
            path = str(reply["path"])
            if code == errno.EREMOTE:  # The message names the bucket, the cause and the fix.
                raise errors.VolumeError(reply["message"])
            kind = {errno.ENOENT: errors.NoSuchFile, errno.EBADMSG: errors.DigestMismatch}.get(code, errors.VolumeError)
            raise kind(f"{path or 'the volume'}: {reply['message']}", code=code, path=path)
        if "data" in reply:
            while len(self._buffer) < reply["data"]:
                self._buffer += self._pipe.read(self._seconds)
            reply["data"] = self._take(reply["data"])
            self.transferred += len(reply["data"])
        return reply

    def close(self) -> None:
        """Close the connection, which ends the server."""
        self._pipe.close()

    def _receive_line(self) -> dict[str, Any]:
        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched = len(self._buffer)
            self._buffer += self._pipe.read(self._seconds)
        line = self._take(end + 1)
        try:
            return dict(json.loads(line))
        except (ValueError, TypeError) as error:
            raise errors.Unreachable(f"the pod sent an unexpected reply: {line[:200]!r}") from error

    def _take(self, count: int) -> bytes:
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data
