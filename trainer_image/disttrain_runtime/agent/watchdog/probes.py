"""Tells a cut link from a slow peer, by opening TCP connections to a few other pods during a pause.

Nothing listens on the port, so the peer's kernel refuses the connection, and that is an answer. The probe works even if
all of the peer's processes are blocked.
"""

from __future__ import annotations

import asyncio
import errno
import math
from collections.abc import Awaitable, Callable, Sequence

from disttrain_contract import compat
from disttrain_contract.stall import MAX_PROBE_FAILURES, FailedProbe
from disttrain_contract.topology import PROBE_PORT

INTERVAL_SECONDS = 5.0
TIMEOUT_SECONDS = 3.5
"""The kernel sends the first packet again after one second and after three, so one lost packet fails no probe."""
_NO_ROUTE_ERRNOS = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN})


async def probe_address(address: str) -> bool | None:
    """Return whether a pod answers, or None if this process could not ask."""
    try:
        async with compat.timeout(TIMEOUT_SECONDS):
            _, writer = await asyncio.open_connection(address, PROBE_PORT)
        writer.close()
    except ConnectionError:
        return True
    except TimeoutError:
        return False
    except OSError as error:
        return False if error.errno in _NO_ROUTE_ERRNOS else None
    return True


class PeerProber:
    """Probes the peers of one group. Use it on the event loop.

    Args:
        addresses: The IP addresses of the peers.
        probe: Probes one address, like `probe_address`.
    """

    def __init__(
        self, addresses: Sequence[str] = (), probe: Callable[[str], Awaitable[bool | None]] = probe_address
    ) -> None:
        self._addresses = addresses
        self._probe = probe
        self._answered: set[str] = set()
        self._failures: dict[str, int] = {}
        self._probed_at = -math.inf
        self._task: asyncio.Task[None] | None = None

    @property
    def failed_probes(self) -> tuple[FailedProbe, ...]:
        """The peers that have not answered since the pause began, or since their last answer in it."""
        return tuple(
            FailedProbe(address=address, failures=failures, has_worked=address in self._answered)
            for address, failures in sorted(self._failures.items())
        )

    def update(self, now: float, *, is_pausing: bool) -> None:
        """Start the next round if it is due. The first round learns which peers answer at all."""
        if not is_pausing:
            self._failures = {}
        is_running = self._task is not None and not self._task.done()
        is_due = self._task is None or (is_pausing and now - self._probed_at >= INTERVAL_SECONDS)
        if is_due and self._addresses and not is_running:
            self._probed_at = now
            self._task = asyncio.create_task(self._run_round())

    async def _run_round(self) -> None:
        answers = await asyncio.gather(*map(self._probe, self._addresses))
        for address, has_answered in zip(self._addresses, answers, strict=True):
            if has_answered:
                self._answered.add(address)
                self._failures.pop(address, None)
            elif has_answered is not None:
                self._failures[address] = min(self._failures.get(address, 0) + 1, MAX_PROBE_FAILURES)
