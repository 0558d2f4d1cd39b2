"""What the agent tells its rank while that is training: to which incarnation it belongs now, and its place in it.

A thread listens, because the rank's own thread may be waiting inside a collective for a peer that will never answer.
It does one thing: it notes the newest order and, as long as the rank has not come out by itself, looks again and again whether it may cut the
connections of the group that is over, so that the wait ends. At once only where a peer is gone: a group that is whole ends its step,
or its last save, and comes out by itself. Not once: a connection may just be in the making.
"""

from __future__ import annotations

import os
import select
import stat
import threading
from collections.abc import Callable

from disttrain_contract.messages import Reconfigure, decode_reconfigure

_AGAIN_SECONDS = 0.125
"""From a newer order to the first call of `on_newer`, and between two calls."""
_SOON_SECONDS, _SOON_LOOKS = 0.005, 25
"""Before that, for `is_out`: the order outruns the end of a dead rank's connections by tens of milliseconds."""
_LOOK_SECONDS = 0.05
"""How often a waiting rank looks whether it was told to stop: the signal's handler only sets a flag."""


class Orders:
    """The rank's end. Orders are levels: only the newest counts."""

    def __init__(self, fd: int, on_newer: Callable[[], None], is_out: Callable[[], bool]) -> None:
        """`on_newer` is called on the listening thread, from time to time after a newer order; right behind it `is_out`, often, until it
        says yes. Not before `listen`: an order may lie there already, and whoever is called must be ready for it."""
        self._on_newer, self._is_out = on_newer, is_out
        self._changed = threading.Condition()
        self._newest: Reconfigure | None = None
        self._closed = False
        self._thread = threading.Thread(target=self._listen, args=(fd,), name="orders", daemon=True)

    def listen(self) -> None:
        """From now on."""
        self._thread.start()

    def newer_than(self, incarnation: int) -> bool:
        """Whether the group of this incarnation is over."""
        return self._newest is not None and self._newest.incarnation > incarnation

    def wait(self, incarnation: int, stopped: Callable[[], bool]) -> Reconfigure | None:
        """The order that gives a place in a newer incarnation. None: told to stop, or the agent is gone."""
        with self._changed:
            while not stopped():
                if self.newer_than(incarnation) and self._newest is not None and self._newest.environment is not None:
                    return self._newest
                if self._closed:
                    return None
                self._changed.wait(_LOOK_SECONDS)
        return None

    def _listen(self, fd: int) -> None:
        rest = b""
        while data := self._next(fd):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                self._hear(line)
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def _next(self, fd: int) -> bytes:
        """What is said next; empty at the end. Until the first order there is nothing to repeat."""
        if self._newest is not None:
            for _ in range(_SOON_LOOKS):
                if self._is_out() or not _is_silent(fd, _SOON_SECONDS):
                    break
            else:
                self._on_newer()
            while _is_silent(fd, _AGAIN_SECONDS):
                self._on_newer()
        return _read(fd)

    def _hear(self, line: bytes) -> None:
        try:
            order = decode_reconfigure(line)
        except ValueError:  # of a newer agent: the next one may be for us
            return
        with self._changed:
            newest = self._newest
            if newest is not None and (order.incarnation, order.environment is not None) <= (
                newest.incarnation, newest.environment is not None
            ):  # fmt: skip
                return
            self._newest = order
            self._changed.notify_all()


def can_hear(fd: int | None) -> bool:
    """An agent gives its ranks a socket. A pipe is somebody else's, who only listens."""
    return fd is not None and stat.S_ISSOCK(os.fstat(fd).st_mode)


def _is_silent(fd: int, seconds: float) -> bool:
    """Nothing has come for a while. Where nothing can come any more, reading says so."""
    try:
        return not select.select([fd], [], [], seconds)[0]
    except OSError:
        return False


def _read(fd: int) -> bytes:
    try:
        return os.read(fd, 64 * 1024)
    except OSError:
        return b""
