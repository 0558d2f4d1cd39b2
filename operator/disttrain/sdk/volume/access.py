"""`Volume` reads and uploads the files of one claim, and repeats a transfer after a lost connection or pod."""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Self

from disttrain.sdk import errors
from disttrain.sdk.volume.pod import AccessPod
from disttrain.sdk.volume.protocol import Entry, Session
from disttrain_contract import names
from disttrain_operator.manifests.template import merge_templates

Progress = Callable[[int, int], None]
"""Receives the number of bytes that are done, and their total."""

RETRY_SECONDS = (0.0, 1.0, 2.0, 5.0, 10.0)
"""The delays after consecutive attempts that transferred nothing."""
MAX_ATTEMPTS = 100
KEEP_ALIVE_SECONDS = 15.0
UPLOAD_CHUNK = 256 * 1024


class Volume:
    """The files of a claim or bucket, relative to its root. Use it as a context manager, which deletes its pod.

    It is safe to use from several threads, which take turns. The pod ends after two minutes without a request, and the
    next request starts another. Methods raise `VolumeError`, or its subclass `NoSuchFile`.
    """

    def __init__(self, pod: AccessPod) -> None:
        self._pod = pod
        self._session: Session | None = None
        self._lock = threading.RLock()
        self._is_closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def claim(self) -> str:
        """The name of the claim."""
        return self._pod.request.claim

    @property
    def description(self) -> str:
        """The name of the claim or bucket in messages."""
        return self._pod.request.description

    def start(self) -> Self:
        """Create the pod without waiting for it, so that it starts while the caller does other work."""
        try:
            self._pod.start()
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        """Delete the pod, without waiting for it. A request of another thread fails."""
        self._is_closed = True
        self._disconnect()

    def describe(self, path: str) -> Entry:
        """Return the entry of a path, whose name is the path without links."""
        return Entry(**self.run(lambda session: session.call("describe", path=path)))

    def scan(self, path: str, *, recursive: bool = False, skip: str = "", keep: str = "") -> list[Entry]:
        """Return the entries below a directory, without entries whose relative path matches `skip` or not `keep`."""
        found = self.run(lambda session: session.call("scan", path=path, recursive=recursive, skip=skip, keep=keep))
        return [Entry(**entry) for entry in found]

    def read(self, path: str, offset: int = 0, limit: int | None = None) -> bytes:
        """Return the contents of a file from `offset`, or at most `limit` bytes of them."""
        return self.run(lambda session: read_file(session, path, offset, limit))

    def find_tail(self, path: str, lines: int) -> int:
        """Return the offset at which the last lines of a file start."""
        return int(self.run(lambda session: session.call("find_tail", path=path, lines=lines)))

    def hash(self, path: str) -> str:
        """Return the SHA-256 digest of a file, which is computed in the pod."""
        return str(self.run(lambda session: session.call("hash", path=path)))

    def upload(
        self,
        file: Path,
        path: str,
        *,
        sha256: str,
        parts: Sequence[tuple[str, int, int]] = (),
        on_progress: Progress = lambda done, total: None,
    ) -> bool:
        """Store a local file. It appears at `path` only once it is complete, durable and has the digest `sha256`.

        An upload of the same content that was interrupted is continued. The pod copies each of the `parts` (a key, a
        start and an end) from an earlier upload that has had the same key.

        Returns:
            False if the volume already had the file.
        """
        send = partial(_upload, file=file, path=path, sha256=sha256, on_progress=on_progress)
        try:
            try:
                return self.run(partial(send, parts=parts))
            except errors.VolumeError as error:
                if error.code != errno.EBADMSG:
                    raise
                return self.run(partial(send, parts=()))  # What an earlier upload had stored may have been damaged.
        except errors.VolumeError as error:
            if error.code is None:
                raise
            raise explain_upload_error(error, self.description, str(file)) from error

    def get_user(self) -> int:
        """Return the UID of the pod's user."""
        return self.run(lambda session: session.uid)

    def switch_user(self, uid: int, gid: int) -> None:
        """Continue in a pod that runs as another user and group."""
        with self._lock:
            request = self._pod.request
            user = {"runAsUser": uid, "runAsGroup": gid}
            layer = {
                "spec": {"securityContext": user, "containers": [{"name": names.CONTAINER, "securityContext": user}]}
            }
            self._disconnect()
            spec = {**request.spec, "template": merge_templates(request.spec.get("template") or {}, layer)}
            self._pod.request = replace(request, spec=spec)

    def run[T](self, action: Callable[[Session], T]) -> T:
        """Call `action` with a session, and again with a new one if the connection or the pod is lost.

        Raises:
            Unreachable: Several attempts in a row have transferred nothing.
        """
        with self._lock:
            attempt = failures = 0
            while True:
                attempt += 1
                if self._is_closed:
                    raise errors.VolumeError(f"the connection to {self.description} was closed")
                session = None
                before = 0
                try:
                    session = self._session = self._session or self._pod.connect()
                    before = session.transferred
                    return action(session)
                except errors.Unreachable, errors.Busy:
                    failures = 0 if session is not None and session.transferred > before else failures
                    if failures == len(RETRY_SECONDS) or attempt == MAX_ATTEMPTS:
                        raise
                finally:
                    if session is None or not session.is_idle or self._is_closed:
                        self._disconnect()
                self._disconnect()
                time.sleep(RETRY_SECONDS[failures])
                failures += 1

    def _disconnect(self) -> None:
        session = self._session
        self._session = None
        try:
            if session is not None:
                session.close()
        finally:
            self._pod.close()


def read_file(session: Session, path: str, offset: int = 0, limit: int | None = None) -> bytes:
    """Return a part of a file."""
    session.request("read", path=path, offset=offset, limit=limit)
    chunks = []
    while "data" in (reply := session.receive()):
        chunks.append(reply["data"])
    return b"".join(chunks)


def make_keep_alive(session: Session) -> Callable[[], None]:
    """Return a function that keeps the pod from ending while the client hashes large files."""
    last = time.monotonic()

    def keep_alive() -> None:
        nonlocal last
        if time.monotonic() - last > KEEP_ALIVE_SECONDS:
            session.call("describe", path="")
            last = time.monotonic()

    return keep_alive


def explain_upload_error(error: errors.VolumeError, storage: str, source: str) -> errors.VolumeError:
    """Return the error of the pod with the name of the storage and a fix."""
    hints: dict[int | None, str] = {
        errno.ENOSPC: "enlarge the claim, or delete files from it",
        errno.EACCES: "the job's user (spec.template.spec.securityContext) must be able to write to it",
        errno.EBADMSG: f"make sure that nothing changes {source} during the upload",
    }
    message = f"the upload to {storage} failed: {error}"
    return errors.VolumeError(message, code=error.code, path=error.path, hint=hints.get(error.code, ""))


def _upload(
    session: Session, file: Path, path: str, sha256: str, parts: Sequence[tuple[str, int, int]], on_progress: Progress
) -> bool:
    size = file.stat().st_size
    session.request("receive", path=path, size=size, sha256=sha256, parts=parts)
    if "result" in (reply := session.receive()):
        return False
    with file.open("rb") as source:
        for start, end in reply["ranges"]:
            done = source.seek(start)
            while done < end:
                if not (chunk := source.read(min(UPLOAD_CHUNK, end - done))):
                    raise errors.BadInput(f"{file} was truncated during its upload")
                session.write(chunk)
                done += len(chunk)
                on_progress(done, size)
    session.receive()
    return True
