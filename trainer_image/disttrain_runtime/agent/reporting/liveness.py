"""Lets a healthy pod that cannot reach the operator say so through its peers.

While a pod evaluates or saves, its peers wait for it exactly as they would for a dead one. So an agent that gets no
answer from the operator sends its pod's UID to a few peers, which put it into their reports. A probe could not show as
much, because the kernel also answers for a frozen pod. Nothing is sent while the operator answers.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, Sequence
from contextlib import closing, suppress

from disttrain_contract import compat
from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import HEARTBEAT_SECONDS, LEASE_SECONDS, MAX_LIVE_PEERS
from disttrain_contract.stall import Severity
from disttrain_contract.topology import LIVENESS_PORT

logger = logging.getLogger(__name__)

POLL_SECONDS = 1.0
_MESSAGE = re.compile(rb"([-\w]{1,64})\n")
_MAX_MESSAGE_BYTES = 128


def is_healthy(report: Report) -> bool:
    """Return whether the pod's ranks run, and none has reached a time limit except by waiting for other ranks."""
    stall = report.stall
    is_stuck = stall is not None and stall.severity is not Severity.WARNING and not stall.is_waiting
    return report.state is AgentState.RUNNING and not is_stuck


class PeerLiveness:
    """Announces this pod to its peers, and listens for their announcements. Use it on the event loop.

    Args:
        pod_uid: The UID of this pod. Only those who may read the pod know it, and the operator ignores any other.
        address: The pod's IP address.
        should_announce: Returns whether the pod is healthy and gets no answer from the operator.
        on_change: Called when `live_peers` has changed.
        port: The port on which all agents listen.
    """

    def __init__(
        self,
        pod_uid: str,
        address: str,
        should_announce: Callable[[], bool],
        on_change: Callable[[], None],
        port: int = LIVENESS_PORT,
    ) -> None:
        self._pod_uid = pod_uid
        self._address = address
        self._should_announce = should_announce
        self._on_change = on_change
        self._port = port
        self._peers: Sequence[str] = ()
        self._expiries: dict[str, asyncio.TimerHandle] = {}
        self._task: asyncio.Task[None] | None = None

    @property
    def live_peers(self) -> tuple[str, ...]:
        """See `Report.live_peers`."""
        return tuple(sorted(self._expiries))

    def set_peers(self, addresses: Sequence[str]) -> None:
        """Take note of `Assignment.peers`. The port is opened only once the pod has a peer."""
        self._peers = addresses
        if addresses and self._address and self._task is None:
            self._task = asyncio.create_task(self._run())

    def close(self) -> None:
        """Stop listening and announcing."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        server = None
        try:
            server = await asyncio.start_server(self._receive, self._address, self._port, limit=_MAX_MESSAGE_BYTES)
        except OSError as error:  # With host networking, another pod of the node may have the port.
            logger.debug("not listening for peers that have lost the operator: %s", error)
        try:
            while True:
                await asyncio.sleep(POLL_SECONDS)
                if self._should_announce():
                    await asyncio.gather(*map(self._announce, self._peers))
        finally:
            if server is not None:
                server.close()

    async def _announce(self, address: str) -> None:
        with suppress(OSError):  # This includes the timeout.
            async with compat.timeout(HEARTBEAT_SECONDS):
                _, writer = await asyncio.open_connection(address, self._port)
            writer.write(f"{self._pod_uid}\n".encode())
            writer.close()

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, ValueError):  # An overlong line raises ValueError.
            async with compat.timeout(HEARTBEAT_SECONDS):
                line = await reader.readline()
            if match := _MESSAGE.fullmatch(line):
                self._renew(match[1].decode())

    def _renew(self, uid: str) -> None:
        previous = self._expiries.get(uid)
        if previous is None and len(self._expiries) >= MAX_LIVE_PEERS:
            return
        self._expiries[uid] = asyncio.get_running_loop().call_later(LEASE_SECONDS, self._expire, uid)
        if previous is None:
            self._on_change()
        else:
            previous.cancel()

    def _expire(self, uid: str) -> None:
        del self._expiries[uid]
        self._on_change()
