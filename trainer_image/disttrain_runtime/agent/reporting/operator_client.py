"""The agent's WebSocket connection to the operator, which carries reports out and assignments in.

The client reconnects indefinitely, and training never waits for it. The other end is the operator's `agent_server`.
It uses `websockets`, because importing aiohttp alone would take the 300 ms in which the agent must be ready.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import random
import socket
import ssl
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from urllib.parse import urlsplit

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidStatus

from disttrain_contract import compat, paths
from disttrain_contract.agent_protocol import Assignment, Report, decode_assignment, strip_ages
from disttrain_contract.messages import (
    HEARTBEAT_SECONDS,
    LEASE_SECONDS,
    MAX_ASSIGNMENT_BYTES,
    MAX_MESSAGE_BYTES,
    PROGRESS_SECONDS,
)
from disttrain_contract.names import STREAM_PATH
from disttrain_contract.truncation import encode_within, truncate_report
from disttrain_runtime.system.redaction import redact_report

logger = logging.getLogger(__name__)
_FIRST_DELAY, _MAX_DELAY = 0.1, 5.0
"""The maximum is shorter than the lease, so that every agent reaches a restarted operator before it counts as lost."""
_NOT_LEADER_DELAY, _NOT_LEADER_MAX_DELAY = 0.05, 1.0
"""Shorter, because the next attempt may reach the leader. Not zero, because there is no leader during an election."""
_UNAVAILABLE = 503
CONNECT_TIMEOUT_SECONDS = 1.5
"""A running replica accepts within milliseconds. The Service may still route to one whose node failed a minute ago."""
LATE_ANSWER_SECONDS = 1.0
"""After this long without an answer to a ping, the pod tells its peers, well before its lease ends."""
QUIET_START_SECONDS = 3.0
"""For this long, failed attempts before the first connection are not logged. They are part of a normal start, because
the Service also routes to the replica that is not the leader."""


@dataclass(frozen=True, slots=True)
class OperatorEndpoint:
    """The operator's URL, its CA certificate in PEM format, and the file with the pod's service account token.

    `ca` dates from the pod's creation. A CA file beside the token replaces it.
    """

    url: str
    ca: str
    token_file: PurePosixPath


def compute_reconnect_delay(failures: int, wrong_replica: bool, fraction: float) -> float:
    """Return the seconds to wait before reconnecting, using exponential backoff with jitter.

    The jitter keeps thousands of agents that lost the same operator from reconnecting at once.

    Args:
        failures: The number of consecutive failed attempts.
        wrong_replica: Whether the last attempt went to a replica that is not the leader or did not answer.
        fraction: A random factor between 0 and 1.
    """
    first, longest = (_NOT_LEADER_DELAY, _NOT_LEADER_MAX_DELAY) if wrong_replica else (_FIRST_DELAY, _MAX_DELAY)
    return fraction * min(longest, first * 2.0 ** min(failures, 10))


class NoAnswerError(OSError):
    """A connection attempt got no answer. The replica may be gone, and the next attempt may reach another."""


class OperatorClient:
    """Keeps a connection to the operator open and sends the pod's report whenever it changes.

    Args:
        endpoint: Where to connect.
        report: Returns the current report.
        on_assignment: Called with each assignment.
        on_change: Called with True when a connection opens, and with False when it closes.
    """

    def __init__(
        self,
        endpoint: OperatorEndpoint,
        report: Callable[[], Report],
        on_assignment: Callable[[Assignment], None],
        on_change: Callable[[bool], None],
    ) -> None:
        self._endpoint = endpoint
        self._report = report
        self._on_assignment = on_assignment
        self._on_change = on_change
        self._changed = asyncio.Event()
        self._urgent = asyncio.Event()
        self._flush: asyncio.Event | None = None
        """Set once the operator has read the report that was current at the last call of `flush`."""
        self.is_exiting = False
        """Whether the pod is done. The operator may then close the connection, which is not worth a warning."""
        self._last_problem = ""
        self._quiet_until = 0.0
        self._answer_due = -math.inf

    @property
    def is_unanswered(self) -> bool:
        """Whether there is no connection, or the answer to its last ping is late."""
        return asyncio.get_running_loop().time() > self._answer_due

    def notify_changed(self, urgent: bool) -> None:
        """Signal that the report has changed. A change that is not urgent may be sent up to a second later."""
        self._changed.set()
        if urgent:
            self._urgent.set()

    async def flush(self, timeout: float) -> bool:
        """Send the current report and wait until the operator has read it. Return False after `timeout` seconds."""
        self._flush = flushed = asyncio.Event()
        self.notify_changed(urgent=True)
        try:
            async with compat.timeout(timeout):
                await flushed.wait()
        except TimeoutError:
            return False
        return True

    async def run(self) -> None:
        """Connect and reconnect until the task is cancelled."""
        clock = asyncio.get_running_loop().time
        failures = 0
        self._quiet_until = clock() + QUIET_START_SECONDS
        while True:
            start_time = clock()
            wrong_replica = False
            try:
                await self._run_connection()
            except InvalidStatus as error:
                wrong_replica = error.response.status_code == _UNAVAILABLE
                self._log_status("not the leader" if wrong_replica else f"HTTP {error.response.status_code}")
            except NoAnswerError as error:
                wrong_replica = True
                self._log_status(str(error))
            except Exception as error:  # No connection error may affect training.
                self._log_status(f"{type(error).__name__}: {error}")
            failures = 0 if clock() - start_time > LEASE_SECONDS else failures + 1
            await asyncio.sleep(compute_reconnect_delay(failures, wrong_replica, random.uniform(0.2, 1)))
            # An ended connection is a reference cycle with 300 kB of TLS buffers. The collector counts objects and not
            # bytes, so it would let dozens of them pile up.
            gc.collect()

    async def _run_connection(self) -> None:
        """Open one connection and use it until it closes.

        The token and the CA are read each time, because the kubelet updates them.
        """
        token = Path(self._endpoint.token_file).read_text().strip()
        tls = _build_tls_context(self._endpoint)
        sock = await open_socket(self._endpoint.url)
        async with connect(
            self._endpoint.url.rstrip("/") + STREAM_PATH,
            sock=sock,
            ssl=tls,
            additional_headers={"Authorization": f"Bearer {token}"},
            user_agent_header="disttrain-agent",
            proxy=None,
            compression=None,
            max_size=MAX_ASSIGNMENT_BYTES,
            open_timeout=LEASE_SECONDS,
            close_timeout=1,
            ping_interval=None,  # The library's own pings do not show that an answer is late.
        ) as connection:
            self._quiet_until = 0.0
            self._log_status("")
            self._on_change(True)
            tasks = [asyncio.create_task(run(connection)) for run in (self._send, self._receive, self._ping)]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                done.pop().result()
            finally:
                self._on_change(False)
                for task in tasks:
                    task.cancel()
                self._answer_due = -math.inf
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _ping(self, connection: ClientConnection) -> None:
        """Renew the pod's lease, and end the connection once the operator has stopped answering."""
        while True:
            self._answer_due = math.inf
            await asyncio.sleep(HEARTBEAT_SECONDS)
            self._answer_due = asyncio.get_running_loop().time() + LATE_ANSWER_SECONDS
            try:
                async with compat.timeout(LEASE_SECONDS - HEARTBEAT_SECONDS):
                    await (await connection.ping())
            except TimeoutError:
                raise ConnectionError("no answer to a ping") from None

    async def _send(self, connection: ClientConnection) -> None:
        """Send the current report at once, and again whenever it changes."""
        clock = asyncio.get_running_loop().time
        sent: Report | None = None
        while True:
            flush = self._flush
            report = truncate_report(redact_report(self._report()))
            if sent is None or flush is not None or strip_ages(report) != strip_ages(sent):
                await connection.send(encode_within(report, MAX_MESSAGE_BYTES))
                sent = report
                sent_at = clock()
            if flush is not None:
                await (await connection.ping())  # Frames are handled in order, so the pong confirms the report.
                flush.set()
            await self._changed.wait()
            if not self._urgent.is_set():
                await _wait_for_event(self._urgent, sent_at + PROGRESS_SECONDS - clock())
            self._changed.clear()
            self._urgent.clear()

    async def _receive(self, connection: ClientConnection) -> None:
        async for text in connection:
            try:
                assignment = decode_assignment(text)
            except ValueError as error:
                self._log_status(f"the operator sent an invalid assignment: {error}")
            else:
                self._on_assignment(assignment)

    def _log_status(self, problem: str) -> None:
        """Log a change of the connection status, where "" means connected. An outage may last for hours."""
        if self.is_exiting or problem == self._last_problem or asyncio.get_running_loop().time() < self._quiet_until:
            return
        self._last_problem = problem
        if problem:
            logger.warning("not connected to the operator, training continues: %s", problem)
        else:
            logger.info("connected to the operator")


def _build_tls_context(endpoint: OperatorEndpoint) -> ssl.SSLContext | None:
    """Create a TLS context that trusts only the operator's CA, or return None for a plain `ws:` URL."""
    if not endpoint.url.startswith("wss:"):
        return None
    current = ""
    with suppress(FileNotFoundError):
        current = Path(endpoint.token_file).with_name(paths.OPERATOR_CA_FILE.name).read_text()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=current or endpoint.ca)
    return context


async def open_socket(url: str) -> socket.socket:
    """Return a TCP connection to the first address of the URL's host that accepts one.

    Raises:
        OSError: If no address accepts. It is a `NoAnswerError` if the last attempt timed out.
    """
    loop = asyncio.get_running_loop()
    parts = urlsplit(url)
    last_error: OSError = NoAnswerError(f"{parts.netloc} has no address")
    for family, kind, protocol, _, address in await loop.getaddrinfo(
        parts.hostname, parts.port, type=socket.SOCK_STREAM
    ):
        with ExitStack() as cleanup:
            try:
                sock = cleanup.enter_context(socket.socket(family, kind, protocol))  # The kernel may lack IPv6.
                sock.setblocking(False)
                async with compat.timeout(CONNECT_TIMEOUT_SECONDS):
                    await loop.sock_connect(sock, address)
                cleanup.pop_all()
                return sock
            except TimeoutError:
                last_error = NoAnswerError(f"no answer from {parts.netloc}")
            except OSError as error:
                last_error = error
    raise last_error


async def _wait_for_event(event: asyncio.Event, seconds: float) -> None:
    try:
        async with compat.timeout(max(0.0, seconds)):
            await event.wait()
    except TimeoutError:
        pass
