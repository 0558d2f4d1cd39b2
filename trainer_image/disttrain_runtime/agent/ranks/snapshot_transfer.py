"""Carries out `Assignment.transfer`, which saves the snapshot of a pod that is replaced after a failure.

The old pod's agent offers its memory files on a port of its own, and its successor's agent copies them, including the
step histories. Both first prove that they have the job's secret. Neither needs a rank or the volume, either of which
may be the part that has failed. The copy takes the place of the successor's own files only when that pod becomes a
member.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
import os
import socket
import struct
import threading
import time
import zlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from io import BufferedIOBase, FileIO

from disttrain_contract.agent_protocol import (
    Assignment,
    SnapshotTransfer,
    TransferAction,
    TransferResult,
    TransferState,
)
from disttrain_contract.sizes import format_size
from disttrain_runtime.agent.ranks.snapshot_memory import SnapshotMemory
from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK, PART_FILES_PER_RANK, read_label
from disttrain_runtime.distributed.handshake import HandshakeServer, authenticate_to_server
from disttrain_runtime.errors import UnknownPeerError
from disttrain_runtime.system import syscalls

logger = logging.getLogger(__name__)

TIMEOUT_SECONDS = 15.0
"""How long a connection may carry nothing."""
ATTEMPTS = 3
RETRY_SECONDS = 2.0
"""A NetworkPolicy may admit a new pod only some seconds after its start."""
_CHUNK_BYTES = 1024 * 1024
_NUMBER = struct.Struct("!Q")
_SERVER, _CLIENT, _CHANNEL = -1, -2, 0
"""The identities in the handshake, which no rank has."""


class SnapshotTransfers:
    """This pod's side of a transfer. Use it on the event loop.

    Args:
        snapshots: The pod's files.
        store: Puts the snapshot on the volume, and returns whether that has worked.
        on_change: Called when `port` or `result` has changed.

    Attributes:
        result: The value for `Report.transfer`.
    """

    def __init__(
        self, snapshots: SnapshotMemory, store: Callable[[], Awaitable[bool]], on_change: Callable[[], None]
    ) -> None:
        self._snapshots = snapshots
        self._store = store
        self._on_change = on_change
        self._request: SnapshotTransfer | None = None
        self._server: _Server | None = None
        self._task: asyncio.Task[None] | None = None
        self._copy: list[FileIO] = []
        self.result: TransferResult | None = None

    @property
    def port(self) -> int | None:
        """The value for `Report.snapshot_port`."""
        return self._server.port if self._server is not None else None

    def update(self, assignment: Assignment | None, *, may_ranks_write: bool) -> None:
        """Follow the accepted assignment. Call this before its ranks start."""
        request = assignment.transfer if assignment is not None and not may_ranks_write else None
        if assignment is None or request == self._request:
            return
        self._request = request
        if self._copy and assignment.group_rank is not None:
            self._snapshots.adopt([file.fileno() for file in self._copy])
        _close_files(self._copy)
        if self._task is not None:
            self._task.cancel()
        self._task = self.result = None
        self._update_server(request if request is not None and request.action is not TransferAction.COPY else None)
        if request is not None and request.action is not TransferAction.OFFER:
            self.result = TransferResult(key=request.key, state=TransferState.RUNNING)
            self._task = asyncio.create_task(self._run(request))
        self._on_change()

    def _update_server(self, request: SnapshotTransfer | None) -> None:
        if self._server is not None and (request is None or request.secret != self._server.secret):
            self._server.close()
            self._server = None
        if self._server is None and request is not None:
            try:
                self._server = _Server(request.host, request.secret, self._snapshots.files)
            except OSError as error:
                logger.warning("the snapshot cannot be offered to a new pod: %s", error)

    async def _run(self, request: SnapshotTransfer) -> None:
        is_complete = await (self._store() if request.action is TransferAction.STORE else self._fetch(request))
        state = TransferState.COMPLETE if is_complete else TransferState.FAILED
        self.result = TransferResult(key=request.key, state=state)
        self._on_change()

    async def _fetch(self, request: SnapshotTransfer) -> bool:
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()

        def deliver(files: list[FileIO]) -> None:
            if self._request is request:
                self._copy = files
            else:
                _close_files(files)
            ended.set()

        def run() -> None:
            files = _copy_files(request, lambda: self._request is request)
            with suppress(RuntimeError):  # The event loop is closed.
                loop.call_soon_threadsafe(deliver, files)

        threading.Thread(target=run, name="snapshot-copy", daemon=True).start()  # The exit would wait for an executor.
        await ended.wait()
        return bool(self._copy)


class _Server:
    """Sends the files to each client that has the secret, until it is closed."""

    def __init__(self, host: str, secret: str, files: Sequence[int]) -> None:
        self.secret = secret
        self._files = files
        self._is_closed = False
        self._listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        self.port: int = self._listener.getsockname()[1]
        server = HandshakeServer(self._listener, secret, _SERVER, self._admit)
        threading.Thread(target=self._serve, args=(server,), name="snapshot-server", daemon=True).start()

    def close(self) -> None:
        self._is_closed = True
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _serve(self, server: HandshakeServer) -> None:
        with self._listener:
            server.serve(lambda: self._is_closed)

    def _admit(self, connection: socket.socket, *_: int) -> None:
        threading.Thread(target=self._send_files, args=(connection,), name="snapshot-send", daemon=True).start()

    def _send_files(self, connection: socket.socket) -> None:
        with connection, suppress(OSError):  # The client reports the error.
            connection.settimeout(TIMEOUT_SECONDS)
            connection.sendall(_NUMBER.pack(len(self._files)))
            for index, fd in enumerate(self._files):
                label = read_label(fd)
                is_history = index % FILES_PER_RANK >= PART_FILES_PER_RANK
                size = os.fstat(fd).st_size if is_history else mmap.PAGESIZE + label.total_bytes if label else 0
                size = min(size, os.fstat(fd).st_size)
                connection.sendall(_NUMBER.pack(size))
                checksum = 0
                for offset in range(0, size, _CHUNK_BYTES):
                    chunk = os.pread(fd, min(_CHUNK_BYTES, size - offset), offset)
                    checksum = zlib.crc32(chunk, checksum)
                    connection.sendall(chunk)
                if self._is_closed or read_label(fd) != label:
                    return
                connection.sendall(_NUMBER.pack(checksum))


def _copy_files(request: SnapshotTransfer, is_wanted: Callable[[], bool]) -> list[FileIO]:
    """Return copies of all files of the old pod, or nothing if that fails. This blocks."""
    files: list[FileIO] = []
    for attempt in range(ATTEMPTS):
        time.sleep(attempt * RETRY_SECONDS)
        if not is_wanted():
            break
        try:
            with socket.create_connection((request.host, request.port), TIMEOUT_SECONDS) as connection:
                authenticate_to_server(connection, request.secret, _CLIENT, _SERVER, _CHANNEL)
                with connection.makefile("rb") as stream:
                    for _ in range(_read_number(stream)):
                        files.append(FileIO(syscalls.memfd_create("disttrain-shard"), "r+"))
                        _receive_file(stream, files[-1], is_wanted)
        except (OSError, UnknownPeerError) as error:
            logger.warning("the snapshot could not be copied from the pod at %s: %s", request.host, error)
            _close_files(files)
        else:
            size = format_size(sum(file.tell() for file in files))
            logger.info("copied %s of snapshots from the pod that this one replaces", size)
            break
    return files


def _receive_file(stream: BufferedIOBase, file: FileIO, is_wanted: Callable[[], bool]) -> None:
    size = _read_number(stream)
    checksum = 0
    for offset in range(0, size, _CHUNK_BYTES):
        if not is_wanted():
            raise ConnectionError("the copy is no longer needed")
        chunk = _read_bytes(stream, min(_CHUNK_BYTES, size - offset))
        checksum = zlib.crc32(chunk, checksum)
        file.write(chunk)
    if _read_number(stream) != checksum or file.tell() != size:
        raise ConnectionError("a file arrived damaged")


def _read_bytes(stream: BufferedIOBase, size: int) -> bytes:
    if len(data := stream.read(size)) < size:
        raise ConnectionError("the connection was closed")
    return data


def _read_number(stream: BufferedIOBase) -> int:
    return int(_NUMBER.unpack(_read_bytes(stream, _NUMBER.size))[0])


def _close_files(files: list[FileIO]) -> None:
    while files:
        files.pop().close()
