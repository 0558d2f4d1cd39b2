"""Reports a pod's stage of preparation, so that a long installation is not mistaken for an unreachable agent."""

from __future__ import annotations

import asyncio
import logging
from pathlib import PurePosixPath
from threading import Event, Thread

from disttrain_contract.agent_protocol import AgentState, Preparation, Report
from disttrain_contract.env import WorkerEnv

logger = logging.getLogger(__name__)

DELAY_SECONDS = 1.0
"""A shorter preparation is not reported, which saves a connection."""
_POLL_SECONDS = 0.05
_CLOSE_SECONDS = 2.0


class PreparationReporter:
    """Logs each activity and, while it is used as a context manager, reports it on a connection of its own."""

    def __init__(self, worker: WorkerEnv, token_file: PurePosixPath) -> None:
        self._worker = worker
        self._token_file = token_file
        self._preparation = Preparation()
        self._is_done = Event()
        self._thread = Thread(target=self._run, name="preparation-reporter", daemon=True)

    def report(self, preparation: Preparation) -> None:
        """Set the current activity."""
        if preparation != self._preparation:
            logger.info("%s", preparation.activity)
        self._preparation = preparation

    def __enter__(self) -> PreparationReporter:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_done.set()
        self._thread.join(_CLOSE_SECONDS)

    def _run(self) -> None:
        if self._worker.operator_url and not self._is_done.wait(DELAY_SECONDS):
            asyncio.run(self._stay_connected())

    async def _stay_connected(self) -> None:
        from disttrain_runtime.agent.reporting.operator_client import OperatorClient, OperatorEndpoint

        def build_report() -> Report:
            return Report(incarnation=0, state=AgentState.IDLE, preparation=self._preparation)

        endpoint = OperatorEndpoint(self._worker.operator_url, self._worker.operator_ca, self._token_file)
        # The operator assigns nothing to a pod that is preparing.
        client = OperatorClient(endpoint, build_report, lambda _: None, lambda _: None)
        connection = asyncio.create_task(client.run())
        while not self._is_done.is_set():
            await asyncio.sleep(_POLL_SECONDS)
            client.notify_changed(urgent=False)  # The client sends only a report that differs from the last one.
        connection.cancel()
