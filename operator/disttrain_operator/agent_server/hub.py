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
from http import HTTPStatus

from websockets.frames import CloseCode, Frame, Opcode

from disttrain_contract.agent_protocol import Assignment, Report, strip_ages
from disttrain_contract.messages import HEARTBEAT_SECONDS, LEASE_SECONDS, Progress
from disttrain_contract.truncation import decode_report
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
_NOT_LEADER = "this replica is not the leader, try again"

logger = logging.getLogger(__name__)


class Refusal(Exception):
    """An agent may not open a stream now. The message and `status` are the answer to its request."""

    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentStatus:
    """The hub's record of one pod's agent."""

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
        self._reachable_since: float | None = None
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

    @property
    def reachable_seconds(self) -> float:
        """How long at least one agent has been connected. If none is, this operator may be the one that is cut off."""
        return 0.0 if self._reachable_since is None else self._clock() - self._reachable_since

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
            self._leading_since = self._reachable_since = None
            self.drop_all()
            return
        if self._leading_since is None:
            self._leading_since = now
        for uid, record in list(self._records.items()):
            self._sweep_one(uid, record, now)
        # An agent that has missed a heartbeat proves nothing, because the leases of a partition end one by one.
        if not any(r.connection and now - r.last_seen < 2 * HEARTBEAT_SECONDS for r in self._records.values()):
            self._reachable_since = None
        elif self._reachable_since is None:
            self._reachable_since = now

    def drop_all(self) -> None:
        """Close all streams and drop all records, because leadership was lost or the server is stopping."""
        records = self._records
        self._records = {}
        for record in records.values():
            if record.connection is not None:
                record.connection.abort()

    async def authorize(self, token: str) -> PodIdentity:
        """Return the pod of an agent's token. Raises `Refusal` if that agent may not open a stream now."""
        if not self._is_leader():
            raise Refusal(HTTPStatus.SERVICE_UNAVAILABLE, _NOT_LEADER)
        started = self._clock()
        try:
            identity = await self._authenticate(token)
        except Exception as error:  # The agent retries, whatever the error was.
            self._last_review_delay = self._clock()
            logger.warning("cannot review an agent's token: %s: %s", type(error).__name__, error)
            raise Refusal(HTTPStatus.SERVICE_UNAVAILABLE, "the token cannot be reviewed now, try again") from error
        if self._clock() - started > SLOW_REVIEW_SECONDS:
            self._last_review_delay = self._clock()
        if identity is None:
            raise Refusal(HTTPStatus.UNAUTHORIZED, "the token was not issued to a pod for this audience")
        record = self._records.get(identity.uid)
        if record is not None and self._clock() < record.refused_until:
            message = "the previous stream violated the protocol, try again later"
            raise Refusal(HTTPStatus.TOO_MANY_REQUESTS, message)
        if not self._is_leader():  # Leadership was lost during the review.
            raise Refusal(HTTPStatus.SERVICE_UNAVAILABLE, _NOT_LEADER)
        return identity

    def open_stream(self, identity: PodIdentity, connection: Connection) -> None:
        """Make a connection the stream of the pod that `authorize` has returned."""
        now = self._clock()
        record = self._records.setdefault(identity.uid, _Record(identity, now, now))
        if record.connection is not None:
            record.connection.abort()  # The older connection is half-open.
        record.connection = connection
        record.last_seen = now
        record.lease_expired = False
        connection.listen(lambda frame: self._on_frame(record, frame), lambda why: self._on_end(record, why))
        self._notify(record, now)

    def _on_end(self, record: _Record, violation: str | None) -> None:
        record.connection = None
        if violation is not None:
            record.refused_until = self._clock() + PENALTY_SECONDS
            pod = record.identity
            logger.warning("closed the stream of pod %s/%s: %s", pod.namespace, pod.name, violation[:200])
        self._notify(record, self._clock())

    def _on_frame(self, record: _Record, frame: Frame) -> None:
        connection = record.connection
        assert connection is not None
        record.last_seen = now = self._clock()
        if not connection.count_frame(now):
            connection.fail(CloseCode.POLICY_VIOLATION, "too many frames")
        elif frame.opcode in (Opcode.PING, Opcode.PONG):
            pass
        elif frame.opcode is not Opcode.TEXT or not frame.fin:
            connection.fail(CloseCode.UNSUPPORTED_DATA, "not a single text frame")
        elif connection.count_report():
            self._store_report(record, connection, bytes(frame.data), now)
        else:
            connection.deferred = bytes(frame.data)

    def _store_report(self, record: _Record, connection: Connection, text: bytes, now: float) -> None:
        """Decode and store a report. An invalid one closes the stream."""
        connection.deferred = None
        try:
            report = decode_report(text)
        except ValueError as error:
            connection.fail(CloseCode.INVALID_DATA, f"not a report: {error}")
            return
        old = record.report
        record.report = report
        record.report_time = now
        if old is None or _strip_volatile_fields(old) != _strip_volatile_fields(report):
            self._notify(record, now)
        elif old.progress != report.progress:
            record.has_new_progress = True

    def _sweep_one(self, uid: str, record: _Record, now: float) -> None:
        connection = record.connection
        if connection is not None and now - record.last_seen > LEASE_SECONDS:
            connection.abort()
        elif connection is not None and connection.deferred is not None:
            self._store_report(record, connection, connection.deferred, now)
        if record.connection is None and now - record.last_seen > LEASE_SECONDS and not record.lease_expired:
            record.lease_expired = True
            self._notify(record, now)
        if record.has_new_progress and now - record.notified >= PROGRESS_SECONDS:
            self._notify(record, now)
        if record.connection is None and now - record.last_seen > FORGET_SECONDS:
            del self._records[uid]

    def _notify(self, record: _Record, now: float) -> None:
        record.notified = now
        record.has_new_progress = False
        try:
            self._on_change(record.identity)
        except Exception:
            logger.exception("on_change failed")


_ANY_PROGRESS = Progress(step=0)


def _strip_volatile_fields(report: Report) -> Report:
    """Return the report without the progress values and the times, whose changes are not urgent."""
    report = replace(strip_ages(report), rank_times=(), transfer_seconds=report.transfer_seconds // 60)
    return replace(report, progress=_ANY_PROGRESS if report.progress is not None else None)
