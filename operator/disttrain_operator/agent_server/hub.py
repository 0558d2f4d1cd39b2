"""Tracks the connection and the latest report of every agent, and forwards assignments to them.

The reconciler reads `report_of` and calls `assign`, and the hub calls back when a job needs a reconcile. Each frame
from an agent renews its lease. The hub stores no desired state: the planner repeats its assignments on every reconcile,
and only changes are sent.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from aiohttp import WebSocketError, WSCloseCode, WSMessage, WSMsgType, hdrs, web

from disttrain_contract.messages import LEASE_SECONDS, MAX_MESSAGE_BYTES, Assignment, Progress, Report, decode_report
from disttrain_operator.agent_server.authentication import Authenticate, CachedAuthenticator, PodIdentity
from disttrain_operator.agent_server.connection import Connection

SWEEP_SECONDS = 0.25
"""The interval at which leases are checked. A sweep over 4,000 agents takes about a millisecond."""
PROGRESS_SECONDS = 2.0
"""The minimum interval per pod between reconciles caused only by progress. Other changes cause one at once."""
PENALTY_SECONDS = 10.0
"""How long an agent is refused after a protocol violation."""
SLOW_REVIEW_SECONDS = 1.0
"""A token review normally takes milliseconds. A slower one suggests that other agents are still waiting for theirs."""
FORGET_SECONDS = 600.0
"""How long the record of a disconnected pod is retained. The pod may belong to no job, so `forget` may never come."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentStatus:
    """What the hub knows about one pod's agent."""

    report: Report | None = None
    """The latest report."""
    report_age: float | None = None
    """The seconds since that report arrived. Add them to a failure's `seconds_ago`."""
    connected: bool = False
    """Whether the stream is open and the lease is valid."""
    last_seen_age: float | None = None
    """The seconds since the last frame, or None if the agent has never connected to this process."""
    known_seconds: float = 0.0
    """The seconds since its first connection."""

    @property
    def lost(self) -> bool:
        """Whether the agent was connected and its lease has expired."""
        return self.last_seen_age is not None and self.last_seen_age > LEASE_SECONDS


@dataclass(slots=True)
class _Record:
    identity: PodIdentity
    last_seen: float
    first_seen: float
    connection: Connection | None = None
    report: Report | None = None
    report_time: float = 0.0
    notified: float = 0.0
    has_new_progress: bool = False
    """Whether there is new progress for which `on_change` has not been called."""
    lease_expired: bool = False
    """Whether `on_change` has been called for the expired lease."""
    refused_until: float = 0.0


class AgentHub:
    """The registry of agents. It must be used from a single event loop.

    Args:
        authenticate: Maps a token to its pod.
        is_leader: Whether this replica may accept agents.
        on_change: Called when a pod's report or connection has changed. It must be fast and tolerate spurious calls.
        clock: A monotonic clock.
    """

    def __init__(
        self,
        *,
        authenticate: Authenticate,
        is_leader: Callable[[], bool],
        on_change: Callable[[PodIdentity], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._authenticate = CachedAuthenticator(authenticate, clock)
        self._is_leader = is_leader
        self._on_change = on_change
        self._clock = clock
        self._records: dict[str, _Record] = {}
        self._leading_since: float | None = None
        self._last_review_delay = -math.inf
        """When a token review last failed or was slow."""

    @property
    def connected(self) -> int:
        """The number of open streams."""
        return sum(record.connection is not None for record in self._records.values())

    @property
    def leading_seconds(self) -> float | None:
        """How long this replica has been the leader, or None if it is not. Agents need some time to reconnect."""
        return None if self._leading_since is None else self._clock() - self._leading_since

    @property
    def accepting_seconds(self) -> float:
        """How long agents have been accepted without delay. Only for that time does a missing agent count as silent."""
        return 0.0 if self._leading_since is None else self._clock() - max(self._leading_since, self._last_review_delay)

    def report_of(self, pod_uid: str) -> AgentStatus:
        """Return the current status of a pod's agent, which is empty if it has never connected."""
        record = self._records.get(pod_uid)
        if record is None:
            return AgentStatus()
        now = self._clock()
        age = now - record.last_seen
        return AgentStatus(
            report=record.report,
            report_age=now - record.report_time if record.report is not None else None,
            connected=record.connection is not None and age <= LEASE_SECONDS,
            last_seen_age=age,
            known_seconds=now - record.first_seen,
        )

    def assign(self, pod_uid: str, assignment: Assignment) -> bool:
        """Send an assignment unless it equals the previous one. Return False if the agent is not connected."""
        record = self._records.get(pod_uid)
        if record is None or record.connection is None:
            return False
        record.connection.push(assignment)
        return True

    def forget(self, pod_uid: str) -> None:
        """Drop the record and the stream of a deleted pod."""
        record = self._records.pop(pod_uid, None)
        if record is not None and record.connection is not None:
            record.connection.abort()

    async def run(self) -> None:
        """Call `sweep` periodically until cancelled."""
        while True:
            self.sweep()
            await asyncio.sleep(SWEEP_SECONDS)

    def sweep(self) -> None:
        """Expire leases, process deferred reports and notifications, and drop all agents if this is not the leader."""
        now = self._clock()
        if not self._is_leader():
            self._leading_since = None
            self.drop_all()
            return
        if self._leading_since is None:
            self._leading_since = now
        for uid, record in list(self._records.items()):
            self._sweep_one(uid, record, now)

    def drop_all(self) -> None:
        """Close all streams and drop all records, because leadership was lost or the server is stopping."""
        records, self._records = self._records, {}
        for record in records.values():
            if record.connection is not None:
                record.connection.abort()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Authenticate an agent's WebSocket request and read its stream until it closes."""
        socket = web.WebSocketResponse(autoping=False, compress=False, max_msg_size=MAX_MESSAGE_BYTES, timeout=1.0)
        if not self._is_leader():
            return _refuse(503, "this replica is not the leader, try again")
        if not socket.can_prepare(request):
            return _refuse(400, "not a WebSocket handshake")
        started = self._clock()
        try:
            identity = await self._authenticate(_get_bearer_token(request))
        except Exception as error:  # The agent retries, whatever the error was.
            self._last_review_delay = self._clock()
            logger.warning("cannot review an agent's token: %s: %s", type(error).__name__, error)
            return _refuse(503, "the token cannot be reviewed now, try again")
        if self._clock() - started > SLOW_REVIEW_SECONDS:
            self._last_review_delay = self._clock()
        if identity is None:
            return _refuse(401, "the token was not issued to a pod for this audience")
        record = self._records.get(identity.uid)
        if record is not None and self._clock() < record.refused_until:
            return _refuse(429, "the previous stream violated the protocol, try again later")
        await socket.prepare(request)
        if not self._is_leader():  # Leadership was lost during the review.
            await socket.close(code=WSCloseCode.TRY_AGAIN_LATER)
            return socket
        record, connection = self._register(identity, socket, request.transport)
        try:
            await self._read_stream(record, connection, socket)
        finally:
            self._unregister(record, connection)
        return socket

    def _register(
        self, identity: PodIdentity, socket: web.WebSocketResponse, transport: asyncio.Transport | None
    ) -> tuple[_Record, Connection]:
        now = self._clock()
        record = self._records.setdefault(identity.uid, _Record(identity, now, now))
        if record.connection is not None:
            record.connection.abort()  # The older connection is half-open.
        record.connection = connection = Connection(socket, transport, now)
        record.last_seen, record.lease_expired = now, False
        self._notify(record, now)
        return record, connection

    def _unregister(self, record: _Record, connection: Connection) -> None:
        if record.connection is connection:
            record.connection = None
            self._notify(record, self._clock())

    async def _read_stream(self, record: _Record, connection: Connection, socket: web.WebSocketResponse) -> None:
        async for message in socket:
            if record.connection is not connection:
                return
            record.last_seen = self._clock()
            if message.type is WSMsgType.PING and connection.count_frame(record.last_seen):
                await socket.pong(message.data)
            elif (violation := self._handle_message(record, connection, message)) is not None:
                code, reason = violation
                self._penalize(record, reason)
                await socket.close(code=code, message=reason.encode("ascii", "replace")[:120])

    def _handle_message(self, record: _Record, connection: Connection, message: WSMessage) -> tuple[int, str] | None:
        """Handle any message except a ping within the rate limit. Return a close code and reason for a violation."""
        # aiohttp has closed the stream: the message was too large or malformed, or the connection broke.
        if message.type is WSMsgType.ERROR:
            error = message.data
            return (error.code, str(error)) if isinstance(error, WebSocketError) else None
        if message.type is WSMsgType.PING or not connection.count_frame(record.last_seen):
            return WSCloseCode.POLICY_VIOLATION, "too many frames"
        if message.type is WSMsgType.PONG:
            return None
        if message.type is not WSMsgType.TEXT:
            return WSCloseCode.UNSUPPORTED_DATA, "not text"
        if not connection.count_report():
            connection.deferred = message.data
            return None
        problem = self._store_report(record, connection, message.data, record.last_seen)
        return None if problem is None else (WSCloseCode.INVALID_TEXT, problem)

    def _store_report(self, record: _Record, connection: Connection, text: str, now: float) -> str | None:
        """Decode and store a report. Return an error message if it is invalid."""
        connection.deferred = None
        try:
            report = decode_report(text)
        except ValueError as error:
            return f"not a report: {error}"
        old, record.report, record.report_time = record.report, report, now
        if old is None or _strip_volatile_fields(old) != _strip_volatile_fields(report):
            self._notify(record, now)
        elif old.progress != report.progress:
            record.has_new_progress = True
        return None

    def _sweep_one(self, uid: str, record: _Record, now: float) -> None:
        connection = record.connection
        if connection is not None and now - record.last_seen > LEASE_SECONDS:
            connection.abort()
            record.connection = None
        elif connection is not None and connection.deferred is not None:
            problem = self._store_report(record, connection, connection.deferred, now)
            if problem is not None:
                self._penalize(record, problem)
                connection.abort()
        if record.connection is None and now - record.last_seen > LEASE_SECONDS and not record.lease_expired:
            record.lease_expired = True
            self._notify(record, now)
        if record.has_new_progress and now - record.notified >= PROGRESS_SECONDS:
            self._notify(record, now)
        if record.connection is None and now - record.last_seen > FORGET_SECONDS:
            del self._records[uid]

    def _penalize(self, record: _Record, reason: str) -> None:
        record.refused_until = self._clock() + PENALTY_SECONDS
        pod = record.identity
        logger.warning("closed the stream of pod %s/%s: %s", pod.namespace, pod.name, reason[:200])

    def _notify(self, record: _Record, now: float) -> None:
        record.notified, record.has_new_progress = now, False
        try:
            self._on_change(record.identity)
        except Exception:
            logger.exception("on_change failed")


_ANY_PROGRESS = Progress(step=0)


def _strip_volatile_fields(report: Report) -> Report:
    """Return the report without the progress values and the failure's age, whose changes are not urgent."""
    failure = replace(report.failure, seconds_ago=0.0) if report.failure is not None else None
    return replace(report, progress=_ANY_PROGRESS if report.progress is not None else None, failure=failure)


def _get_bearer_token(request: web.Request) -> str:
    return request.headers.get(hdrs.AUTHORIZATION, "").removeprefix("Bearer ").strip()


def _refuse(status: int, text: str) -> web.Response:
    response = web.Response(status=status, text=text)
    response.force_close()
    return response
