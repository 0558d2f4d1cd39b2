"""Finds out whether the cluster serves an optional API, such as PodGroup or Kueue's Workload."""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta

from disttrain_operator.kube.errors import NotFound
from disttrain_operator.kube.kinds import Api, Kind
from disttrain_operator.manifests import raw

DISCOVERY_TTL = timedelta(seconds=30)
"""How long an answer is cached, and so how soon an API that is installed or removed is noticed."""


class Discovery:
    """A cache of the API server's discovery documents, which every authenticated client may read."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._plurals_by_root: dict[str, tuple[frozenset[str | None], datetime]] = {}
        self._lock = asyncio.Lock()

    async def is_served(self, kind: Kind, now: datetime) -> bool:
        """Return whether the API server serves this kind in this version.

        Raises:
            ClusterError: The API server did not answer.
        """
        async with self._lock:  # Concurrent reconciles share one request.
            plurals, expires_at = self._plurals_by_root.get(kind.root, (frozenset(), now))
            if expires_at <= now:
                plurals = await self._list_plurals(kind.root)
                self._plurals_by_root[kind.root] = plurals, now + DISCOVERY_TTL
        return kind.plural in plurals

    async def _list_plurals(self, root: str) -> frozenset[str | None]:
        try:
            document = await self._api.get(Kind(root, ""), "", "")
        except NotFound:
            return frozenset()
        return frozenset(raw.text(resource, "name") for resource in raw.objects(document, "resources"))
