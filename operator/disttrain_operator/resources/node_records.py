"""Keeps the `NodeHistory` in a ConfigMap in the operator's namespace, which tenants cannot write.

The reconciler adds records in memory, so no recovery waits for the ConfigMap. The leader stores them in the background,
and reads the records that an administrator has cleared. If it ends before that, the next leader finds them in the jobs'
statuses.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Set
from dataclasses import dataclass, field
from datetime import datetime

from disttrain_operator.core.model import Job, NodeHistory
from disttrain_operator.core.workers import node_health
from disttrain_operator.kube.errors import ClusterError, NotFound, Rejected
from disttrain_operator.kube.kinds import CONFIG_MAPS, Api
from disttrain_operator.manifests.node_history import read_history, write_history

logger = logging.getLogger(__name__)

SYNC_SECONDS = 2.0
REFUSED_RETRY_SECONDS = 60.0


@dataclass(slots=True)
class NodeRecords:
    """The history as this process knows it."""

    history: NodeHistory = field(default_factory=NodeHistory)

    def add_job(self, job: Job, now: datetime) -> None:
        """Add the evidence in a job's stored status."""
        records = node_health.list_records(job.namespace, job.status)
        if recent := [record for record in records if now - record.failure.at < node_health.MAX_AGE]:
            self.history = node_health.add_records(self.history, recent, now)


@dataclass(slots=True, kw_only=True)
class NodeRecordStore:
    """Synchronizes `records` with the ConfigMap. It makes no requests while there are no records."""

    api: Api
    namespace: str
    name: str
    not_ready: Set[str]
    """`NodeWatch.not_ready`."""
    now: Callable[[], datetime]
    records: NodeRecords = field(default_factory=NodeRecords)
    _error: ClusterError | None = None

    async def run(self) -> None:
        """Synchronize until cancelled."""
        while True:
            await asyncio.sleep(REFUSED_RETRY_SECONDS if isinstance(self._error, NotFound | Rejected) else SYNC_SECONDS)
            if self.records.history.records or not isinstance(self._error, NotFound | None):
                await self.sync()

    async def sync(self) -> None:
        """Merge the stored history with the one in memory, and store the result if it differs. Errors are logged."""
        self.records.history = node_health.corroborate_losses(self.records.history, self.not_ready, self.now())
        try:
            config_map = await self.api.get(CONFIG_MAPS, self.namespace, self.name)
            stored = read_history(config_map)
            self.records.history = merged = node_health.add_records(stored, self.records.history.records, self.now())
            if merged != stored:
                await self.api.replace(CONFIG_MAPS, write_history(config_map, merged))
            self._error = None
        except ClusterError as error:
            if self.records.history.records:
                logger.warning("cannot store the node records, so a restart of the operator may lose them: %s", error)
            self._error = error
