"""`OperatorLink`: the ways in which a pod's report reaches the operator.

The report goes through the pod's own `OperatorClient`. While that gets no answer, the pod's peers say that it is alive
(`liveness`). A standalone agent has no client, and the link then sends nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from disttrain_contract.agent_protocol import Assignment, Report
from disttrain_contract.env import WorkerEnv
from disttrain_runtime.agent.reporting.liveness import PeerLiveness, is_healthy
from disttrain_runtime.bundle.digest import compute_runtime_digest

if TYPE_CHECKING:
    from disttrain_runtime.agent.reporting.operator_client import OperatorClient


class OperatorLink:
    """Owns the client and the liveness announcements. Runs on the event loop.

    Attributes:
        liveness: Exchanges announcements with the other pods of the group.
    """

    def __init__(self, worker: WorkerEnv, token_file: PurePosixPath, get_report: Callable[[], Report]) -> None:
        self._worker = worker
        self._token_file = token_file
        self._get_report = get_report
        self._client: OperatorClient | None = None
        self._connection: asyncio.Task[None] | None = None
        self.liveness = PeerLiveness(worker.pod_uid, worker.pod_ip, self._is_healthy_but_disconnected, self.notify)

    def create_client(
        self, assignment_listeners: Sequence[Callable[[Assignment], None]], on_connection_change: Callable[[bool], None]
    ) -> None:
        """Prepare the connection to the operator. The listeners receive each assignment in their order."""
        # Imported late, so that the fork server is already importing torch, which every worker waits for.
        from disttrain_runtime.agent.reporting.operator_client import OperatorClient, OperatorEndpoint

        loop = asyncio.get_running_loop()

        # Events are handled outside the client's task, which would swallow an exception from the state machine.
        def forward_assignment(assignment: Assignment) -> None:
            for listener in assignment_listeners:
                loop.call_soon(listener, assignment)

        def forward_connection_change(connected: bool) -> None:
            loop.call_soon(on_connection_change, connected)

        endpoint = OperatorEndpoint(self._worker.operator_url, self._worker.operator_ca, self._token_file)
        digest = compute_runtime_digest()
        self._client = OperatorClient(
            endpoint,
            lambda: replace(self._get_report(), runtime_digest=digest, live_peers=self.liveness.live_peers),
            forward_assignment,
            forward_connection_change,
        )

    def start(self) -> None:
        """Connect to the operator in the background."""
        if self._client is not None:
            self._connection = asyncio.create_task(self._client.run())

    def notify(self, *, urgent: bool = True) -> None:
        """Have the report sent, because it may have changed."""
        if self._client is not None:
            self._client.notify_changed(urgent)

    def begin_exit(self) -> None:
        """End the announcements, and the log messages about the connection. Reports are still sent."""
        if self._client is not None:
            self._client.is_exiting = True
        self.liveness.close()

    async def close(self, seconds: float) -> None:
        """Disconnect once the operator has read the final report, or after this time."""
        if self._client is not None and self._connection is not None:
            await self._client.flush(seconds)
            self._connection.cancel()

    def _is_healthy_but_disconnected(self) -> bool:
        return self._client is not None and self._client.is_unanswered and is_healthy(self._get_report())
