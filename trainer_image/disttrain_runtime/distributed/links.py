"""`Links`: the TCP connections over which the ranks of a script exchange the runtime's own messages.

A gloo group connects every pair of ranks. These connections are made on demand instead, so their number does not grow
with the job. Collectives go up and down a tree, which takes logarithmic time and, on average, two messages per rank.
Threads forward them, so a rank can start one, compute, and collect the result later. When a connection of the tree
closes, each rank closes its others, and so all ranks learn of a death.

Both ends of a connection prove the job's secret in a `handshake`. See docs/design/0069-snapshots.md.
"""

from __future__ import annotations

import os
import socket
import struct
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, ClassVar, TypeVar

from disttrain_runtime.distributed.handshake import RETRY_SECONDS, HandshakeServer, authenticate_to_server
from disttrain_runtime.errors import PeerGoneError

T = TypeVar("T")
Merge = Callable[[Sequence[bytes]], bytes]
"""Combines the messages of several subtrees. It runs on any thread, and they are not in rank order."""

FAN_OUT = 4
CONNECT_SECONDS = 10.0
_HANDSHAKE_ATTEMPTS = 100
_TREE = 0
"""The channel of the tree's connections."""
_PUBLICATION = struct.Struct("=Iq")
"""The channel and the number of `publish`, which travel on the channel of the tree itself."""
_HEADER = struct.Struct("=IQ")
"""The channel and the length of a message."""


class Links:
    """The connections of one rank. A channel is a number that keeps independent sequences of messages apart.

    Attributes:
        address: The host and the port on which this rank listens.
        addresses: The addresses of the other ranks, as far as they are known.
        is_broken: Whether a rank has died or has left.
        latest: The newest instance in this process.
    """

    latest: ClassVar[Links | None] = None

    def __init__(self, rank: int, world_size: int, family: socket.AddressFamily, host: str, secret: str) -> None:
        self._rank = rank
        self._secret = secret
        self._pid = os.getpid()
        self.parent = (rank - 1) // FAN_OUT if rank else None
        self._children = range(world_size)[rank * FAN_OUT + 1 : (rank + 1) * FAN_OUT + 1]
        self._listener = socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
        self.address: tuple[str, int] = self._listener.getsockname()[:2]
        self.addresses: dict[int, tuple[str, int]] = {}
        self.is_broken = self._is_closed = False
        self._num_channels = _TREE
        self._retired = range(0)
        self._lock = threading.RLock()
        """Guards the tables below. It is never held while waiting for a peer."""
        self._sockets: list[socket.socket] = []
        self._outgoing: dict[tuple[int, int], socket.socket] = {}
        self._incoming: dict[tuple[int, int], socket.socket] = {}
        self._queues: dict[object, SimpleQueue[Any]] = {}
        """The queues of the threads that wait for a connection or for a result.

        Each queue gets None when the tree breaks.
        """
        self._tree: dict[int, socket.socket] = {}
        self._tree_lock = threading.RLock()
        self._subscribers: dict[int, Callable[[int], None]] = {}
        self._published: defaultdict[int, int] = defaultdict(int)
        self._merges: defaultdict[int, deque[tuple[Merge, bool]]] = defaultdict(deque)
        self._inputs: defaultdict[tuple[int, int], deque[bytes]] = defaultdict(deque)
        server = HandshakeServer(self._listener, secret, rank, self._admit)
        _start_thread(partial(server.serve, lambda: self._is_closed))
        Links.latest = self

    def create_channel(self) -> int:
        """Return a new channel. All ranks must create theirs in the same order."""
        self._num_channels += 1
        return self._num_channels

    def retire_channels(self, first: int) -> None:
        """Note that this rank is done with all channels from `first` on. A slower peer may still use them."""
        self._retired = range(first, self._num_channels + 1)

    def close_retired_channels(self) -> None:
        """End the connections and the subscriptions of the retired channels.

        Call this when all ranks are done with them.
        """
        with self._lock:
            for channel in self._retired:
                self._subscribers.pop(channel, None)
                self._published.pop(channel, None)
            for connections in (self._outgoing, self._incoming):
                for connection in [connections.pop(key) for key in list(connections) if key[1] in self._retired]:
                    self._sockets.remove(connection)
                    _shut_down(connection)
                    connection.close()

    def close(self) -> None:
        """Make all waits fail, here and on the peers. Any thread may call this."""
        if os.getpid() != self._pid:  # A forked process shares the connections with the rank.
            return
        with self._lock:
            self._is_closed = True
            self._break_tree()
            for connection in (self._listener, *self._sockets):
                _shut_down(connection)

    # Pairs of ranks

    def connect(self, peer: int, channel: int) -> socket.socket:
        """Return the connection to a rank that calls `accept`. Raises PeerGoneError."""
        if (peer, channel) not in self._outgoing:
            try:
                self._outgoing[peer, channel] = self._open_connection(peer, channel)
            except OSError as error:
                raise PeerGoneError(f"rank {peer} cannot be reached ({error})") from None
        return self._outgoing[peer, channel]

    def accept(self, peer: int, channel: int) -> socket.socket:
        """Return the connection from a rank that calls `connect`. Raises PeerGoneError."""
        if (peer, channel) not in self._incoming:
            self._incoming[peer, channel] = _take(self._get_queue((peer, channel)))
        return self._incoming[peer, channel]

    def _adopt(self, connection: socket.socket) -> socket.socket:
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._lock:
            self._sockets.append(connection)
            if self._is_closed:
                _shut_down(connection)
        return connection

    def _open_connection(self, peer: int, channel: int) -> socket.socket:
        """Connect and authenticate. A busy listener may end a handshake, whereas a dead one refuses the connection."""
        for _ in range(_HANDSHAKE_ATTEMPTS):
            connection = self._adopt(socket.create_connection(self.addresses[peer], CONNECT_SECONDS))
            with suppress(OSError):
                authenticate_to_server(connection, self._secret, self._rank, peer, channel)
                return connection
            with self._lock:
                self._sockets.remove(connection)
            connection.close()
            if self.is_broken:
                break
            time.sleep(RETRY_SECONDS)
        raise ConnectionError("the connection was closed during the handshake")

    def _admit(self, connection: socket.socket, peer: int, channel: int) -> None:
        self._get_queue((peer, channel)).put(self._adopt(connection))

    def _get_queue(self, key: object) -> SimpleQueue[Any]:
        with self._lock:
            if key not in self._queues:
                self._queues[key] = SimpleQueue()
                if self.is_broken:
                    self._queues[key].put(None)
            return self._queues[key]

    # The tree

    def join_tree(self) -> None:
        """Connect to the parent, whose address must be known, and wait for the children. Raises PeerGoneError."""
        for peer in [self.parent, *self._children] if self.parent is not None else self._children:
            connection = self.connect(peer, _TREE) if peer == self.parent else self.accept(peer, _TREE)
            with self._lock:
                self._tree[peer] = connection
                if self.is_broken:
                    _shut_down(connection)
            _start_thread(partial(self._forward_all, peer))

    def start_reduce(self, message: bytes, merge: Merge, channel: int, *, to_all: bool = True) -> Callable[[], bytes]:
        """Start combining the messages of all ranks, and return a function that waits for the result. Collective.

        Args:
            message: This rank's message.
            merge: Combines messages.
            channel: Results must be collected in the order in which they were started on their channel.
            to_all: Whether all ranks get the result. Otherwise all but rank zero get empty bytes.
        """
        with self._tree_lock:
            self._merges[channel].append((merge, to_all))
            self._add_input(self._rank, channel, message)
        return partial(_take, self._get_queue(channel))

    def subscribe(self, channel: int, receive: Callable[[int], None]) -> None:
        """Pass the numbers that any rank publishes to `receive`, which runs on any thread and must not wait."""
        self._subscribers[channel] = receive

    def publish(self, channel: int, number: int) -> None:
        """Send a positive number to all ranks, unless it or a greater one is sent already. This does not wait.

        It goes through rank zero, so all ranks get the same numbers in ascending order.
        """
        with self._tree_lock, suppress(PeerGoneError):
            if number <= self._published[channel]:
                return
            self._published[channel] = number
            if self.parent is None:
                self._spread(channel, number)
            else:
                _send_message(self._tree[self.parent], _TREE, _PUBLICATION.pack(channel, number))

    def _spread(self, channel: int, number: int) -> None:
        for child in self._children:
            with suppress(PeerGoneError):
                _send_message(self._tree[child], _TREE, _PUBLICATION.pack(channel, number))
        if (receive := self._subscribers.get(channel)) is not None:
            receive(number)

    def _forward_all(self, peer: int) -> None:
        try:
            with suppress(PeerGoneError):
                while True:
                    channel, message = _receive_message(self._tree[peer])
                    with self._tree_lock:
                        if channel == _TREE:
                            (self._spread if peer == self.parent else self.publish)(*_PUBLICATION.unpack(message))
                        elif peer == self.parent:
                            self._deliver(channel, message, message)
                        else:
                            self._add_input(peer, channel, message)
        finally:
            with self._tree_lock:  # The first receiver of a result may exit while the others still need it.
                self._break_tree()

    def _add_input(self, rank: int, channel: int, message: bytes) -> None:
        self._inputs[rank, channel].append(message)
        inputs = [self._inputs[source, channel] for source in (self._rank, *self._children)]
        if all(inputs):
            merge, to_all = self._merges[channel].popleft()
            messages = [queue.popleft() for queue in inputs]
            merged = merge(messages) if self._children else message
            if self.parent is None:
                self._deliver(channel, merged, merged if to_all else b"")
            else:
                with suppress(PeerGoneError):  # The thread that reads from this peer notices it too.
                    _send_message(self._tree[self.parent], channel, merged)

    def _deliver(self, channel: int, result: bytes, forwarded: bytes) -> None:
        for child in self._children:
            with suppress(PeerGoneError):
                _send_message(self._tree[child], channel, forwarded)
        self._get_queue(channel).put(result)

    def _break_tree(self) -> None:
        with self._lock:
            if not self.is_broken:
                self.is_broken = True
                for connection in self._tree.values():
                    _shut_down(connection)
                for queue in self._queues.values():
                    queue.put(None)


def send_all(connection: socket.socket, data: bytes | memoryview) -> None:
    """Send all bytes. Raises PeerGoneError."""
    try:
        connection.sendall(data, socket.MSG_NOSIGNAL)
    except OSError as error:
        raise PeerGoneError(f"the connection to another rank was lost ({error})") from None


def receive_into(connection: socket.socket, buffer: memoryview) -> None:
    """Fill a buffer. Raises PeerGoneError."""
    while buffer:
        try:
            count = connection.recv_into(buffer, 0, socket.MSG_WAITALL)
        except OSError as error:
            raise PeerGoneError(f"the connection to another rank was lost ({error})") from None
        if not count:
            raise PeerGoneError("another rank has closed its connection")
        buffer = buffer[count:]


def _receive(connection: socket.socket, size: int) -> bytes:
    buffer = bytearray(size)
    receive_into(connection, memoryview(buffer))
    return bytes(buffer)


def _send_message(connection: socket.socket, channel: int, message: bytes) -> None:
    send_all(connection, _HEADER.pack(channel, len(message)) + message)


def _receive_message(connection: socket.socket) -> tuple[int, bytes]:
    channel, size = _HEADER.unpack(_receive(connection, _HEADER.size))
    return channel, _receive(connection, size)


def _take(queue: SimpleQueue[T | None]) -> T:
    if (item := queue.get()) is None:
        queue.put(None)
        raise PeerGoneError("another rank has closed its connection")
    return item


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):  # The peer was first.
        connection.shutdown(socket.SHUT_RDWR)


def _start_thread(run: Callable[[], None]) -> None:
    threading.Thread(target=run, name="disttrain-links", daemon=True).start()
