"""One rank's page, in the agent's memory: made before the rank, read while it lives, its last word kept."""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable

from disttrain_runtime.recovery import liveness as death_notice
from disttrain_runtime.recovery.heartbeat import LOCK_AT, PAGE, HeartbeatRecord, read, writes_stacks
from disttrain_runtime.system import syscalls

MAX_STACKS = 256 * 1024
"""Of text: hundreds of threads."""


class Board:
    """A file without a name. The rank opens it through /proc: same user, same pod."""

    def __init__(self) -> None:
        self._last: HeartbeatRecord | None = None
        self._fd = syscalls.memfd_create("rank")
        try:
            os.ftruncate(self._fd, PAGE)
            self._page = mmap.mmap(self._fd, PAGE)
            death_notice.prepare(self._page, LOCK_AT)
        except OSError:
            os.close(self._fd)
            raise

    @property
    def path(self) -> str:
        """Where the rank finds it. It maps the page at its start; afterwards nothing depends on the path."""
        return f"/proc/{os.getpid()}/fd/{self._fd}"

    def beat(self) -> HeartbeatRecord | None:
        """The newest sign of life, the last one of a rank that is gone. None: there was none; it is a script, or still imports."""
        return self._last if self._page.closed else read(self._page)

    def await_death(self, dies: Callable[[], None]) -> None:
        """`dies` is called on another thread. Only for a rank that has given a sign of life: before that it has promised nothing."""
        death_notice.await_death(self._fd, PAGE, LOCK_AT, dies)

    @property
    def writes_stacks(self) -> bool:
        """Whether the rank can be asked for them."""
        return not self._page.closed and writes_stacks(self._page)

    def stacks(self) -> str:
        """What the rank wrote behind the page when it was asked for its stacks. Nothing, if it died meanwhile."""
        return "" if self._page.closed else os.pread(self._fd, MAX_STACKS, PAGE).decode(errors="replace")

    def clear_stacks(self) -> None:
        """Before asking again."""
        os.ftruncate(self._fd, PAGE)

    def close(self) -> None:
        """The rank is gone."""
        self._last = self.beat()
        self._page.close()
        os.close(self._fd)
