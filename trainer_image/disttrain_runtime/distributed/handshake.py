"""The handshake in which two ranks prove to each other that they have the job's secret.

It is the three-pass mutual authentication of ISO/IEC 9798-4, with HMAC-SHA256:

1. The server sends a nonce.
2. The client sends its rank, the channel, a nonce and its proof.
3. The server sends its own proof only if the client's is right, and otherwise zeros.

A proof covers its sender's role and the whole `Transcript`, so it is valid for no other role, connection or listener.
`links` runs the handshake on each of its connections, and `authentication` uses the same proofs in a gloo group.
"""

from __future__ import annotations

import hmac
import json
import logging
import math
import os
import selectors
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from disttrain_contract.pending import PendingConnections
from disttrain_runtime.errors import UnknownPeerError

logger = logging.getLogger(__name__)

MESSAGE_BYTES = 32
"""The size of a nonce, and of a proof."""
MAX_PENDING = 64
HANDSHAKE_SECONDS = 10.0
"""The limits on connections that have not authenticated. A rank whose connection exceeds them connects again."""
RETRY_SECONDS = 0.1
_HELLO = struct.Struct(f"!qq{MESSAGE_BYTES}s{MESSAGE_BYTES}s")
"""The client's rank, the channel, its nonce and its proof."""


@dataclass(frozen=True, slots=True)
class Transcript:
    """The values that both ranks of one handshake must agree on."""

    context: tuple[str | int, ...]
    """Identifies the transport. The address of a listener keeps a process at another one from relaying the proofs."""
    client: int
    server: int
    client_nonce: bytes
    server_nonce: bytes

    def compute_proof(self, secret: str, *, is_client: bool) -> bytes:
        """Return the proof of the client or of the server."""
        role = "disttrain client" if is_client else "disttrain server"
        fields = [role, self.context, self.client, self.server, self.client_nonce.hex(), self.server_nonce.hex()]
        return hmac.digest(secret.encode(), json.dumps(fields).encode(), "sha256")

    def check_proof(self, secret: str, proof: bytes, *, is_client: bool) -> None:
        """Raise UnknownPeerError unless this is the proof of the client or of the server."""
        if not hmac.compare_digest(proof, self.compute_proof(secret, is_client=is_client)):
            raise UnknownPeerError(
                f"the process that joined as rank {self.client if is_client else self.server} does not have the job's "
                "secret, so it was sent no state. If this happens again, check who can reach the job's pods"
            )


def create_nonce() -> bytes:
    """Return a new nonce. torch's generators are seeded, and their state belongs to the script."""
    return os.urandom(MESSAGE_BYTES)


def authenticate_to_server(connection: socket.socket, secret: str, rank: int, peer: int, channel: int) -> None:
    """Run the client's side on a new connection to rank `peer`.

    Raises:
        OSError: The connection has ended, for example because the server had too many.
        UnknownPeerError: The server's proof is wrong.
    """
    nonce = create_nonce()
    transcript = Transcript((*connection.getpeername()[:2], channel), rank, peer, nonce, _receive_message(connection))
    proof = transcript.compute_proof(secret, is_client=True)
    connection.sendall(_HELLO.pack(rank, channel, nonce, proof), socket.MSG_NOSIGNAL)
    transcript.check_proof(secret, _receive_message(connection), is_client=False)


class HandshakeServer:
    """Runs the server's side for all connections of a listener, on one thread.

    Args:
        listener: A socket that listens on one address.
        secret: The job's secret.
        rank: The rank of this process.
        admit: Takes over an authenticated connection, and is also given the client's rank and the channel.
    """

    def __init__(
        self, listener: socket.socket, secret: str, rank: int, admit: Callable[[socket.socket, int, int], None]
    ) -> None:
        self._listener = listener
        self._address = listener.getsockname()[:2]
        self._secret = secret
        self._rank = rank
        self._admit = admit
        self._selector = selectors.PollSelector()
        self._pending = PendingConnections(MAX_PENDING, self._close)
        self._has_warned = False

    def serve(self, is_closed: Callable[[], bool]) -> None:
        """Accept connections until `is_closed`. Shutting the listener down ends the current wait."""
        self._listener.setblocking(False)
        self._selector.register(self._listener, selectors.EVENT_READ)
        while not is_closed():
            has_pending = len(self._selector.get_map()) > 1
            ready = [key.data for key, _ in self._selector.select(RETRY_SECONDS if has_pending else None)]
            for connection, nonce, hello in filter(None, ready):
                try:
                    self._read_hello(connection, nonce, hello)
                except OSError:
                    self._pending.close(connection)
            self._pending.close_older(time.monotonic() - HANDSHAKE_SECONDS)
            if None in ready:
                self._accept()
        self._pending.close_older(math.inf)

    def _accept(self) -> None:
        try:
            connection, (host, *_) = self._listener.accept()
        except OSError:  # The peer has gone again, or no descriptor is free at the moment.
            time.sleep(RETRY_SECONDS)
            return
        nonce = create_nonce()
        connection.setblocking(False)
        self._selector.register(connection, selectors.EVENT_READ, (connection, nonce, bytearray()))
        self._pending.add(connection, host, time.monotonic())
        with suppress(OSError):  # The next read fails too.
            connection.sendall(nonce, socket.MSG_NOSIGNAL)

    def _read_hello(self, connection: socket.socket, nonce: bytes, hello: bytearray) -> None:
        hello += _receive_some(connection, _HELLO.size - len(hello))
        if len(hello) < _HELLO.size:
            return
        peer, channel, client_nonce, proof = _HELLO.unpack(hello)
        transcript = Transcript((*self._address, channel), peer, self._rank, client_nonce, nonce)
        try:
            transcript.check_proof(self._secret, proof, is_client=True)
        except UnknownPeerError as error:
            if not self._has_warned:  # A stranger must not be able to fill the log.
                self._has_warned = True
                logger.warning("refused a connection from %s: %s", connection.getpeername()[0], error)
            connection.sendall(bytes(MESSAGE_BYTES), socket.MSG_NOSIGNAL)
            self._pending.close(connection)
            return
        connection.sendall(transcript.compute_proof(self._secret, is_client=False), socket.MSG_NOSIGNAL)
        self._pending.discard(connection)
        self._selector.unregister(connection)
        self._admit(connection, peer, channel)

    def _close(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        with connection, suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)  # A forked process may have the descriptor too.


def _receive_message(connection: socket.socket) -> bytes:
    message = b""
    while len(message) < MESSAGE_BYTES:
        message += _receive_some(connection, MESSAGE_BYTES - len(message))
    return message


def _receive_some(connection: socket.socket, limit: int) -> bytes:
    if not (data := connection.recv(limit)):
        raise ConnectionError("the connection was closed during the handshake")
    return data
