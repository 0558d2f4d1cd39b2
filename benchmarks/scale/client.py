"""The benchmark's requests to the API server and to the operator's metrics."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeVar

import aiohttp

from benchmarks.scale.cluster import Cluster

T = TypeVar("T")
R = TypeVar("R")
Object = dict[str, Any]

CONCURRENCY = 16
TIMEOUT_SECONDS = 900
QUIET_SECONDS = 6
"""How long nothing must be written for a batch to count as complete. It exceeds the operator's own delays."""
BACKGROUND_WRITES_PER_SECOND = 12
"""An idle cluster still renews the leases of its nodes."""
_METADATA = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"


class Client:
    """An administrator's client that sends plain JSON."""

    def __init__(self, cluster: Cluster, session: aiohttp.ClientSession) -> None:
        self._cluster = cluster
        self._session = session

    async def send(self, method: str, path: str, body: Object | None = None, accept: str = "*/*") -> Object:
        """Send a request and return the response. Raises `aiohttp.ClientError` if it fails."""
        url = f"https://127.0.0.1:{self._cluster.server.port}{path}"
        headers = {"Authorization": "Bearer admin-token", "Accept": accept}
        async with self._session.request(method, url, json=body, headers=headers, ssl=False) as response:
            if not response.ok:
                raise aiohttp.ClientError(f"{method} {path}: {await response.text()}")
            result: Object = await response.json()
            return result

    async def create_namespace(self, name: str) -> None:
        """Create a namespace, and wait until pods can be created in it."""
        await self.send("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        await wait_until(lambda: self.count(f"/api/v1/namespaces/{name}/serviceaccounts"), "the service account")

    async def count(self, path: str) -> int:
        """Count the objects of a collection without transferring them."""
        page = await self.send("GET", f"{path}?limit=1", accept=_METADATA)
        return len(page["items"] or ()) + int(page["metadata"].get("remainingItemCount", 0))

    async def list_metadata(self, path: str) -> list[Object]:
        """Return the metadata of the objects in a collection."""
        return [item["metadata"] for item in (await self.send("GET", path, accept=_METADATA))["items"] or ()]

    async def read_revision(self) -> int:
        """Return etcd's revision, which counts all writes. Events are read from etcd, because they have no cache."""
        page = await self.send("GET", "/api/v1/namespaces/default/events?limit=1", accept=_METADATA)
        return int(page["metadata"]["resourceVersion"])

    async def wait_until_quiet(self) -> tuple[float, int]:
        """Wait until the controllers have stopped writing. Return the monotonic time of that, and the revision."""
        since = time.monotonic()
        first = await self.read_revision()
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while time.monotonic() - since < QUIET_SECONDS:
                await asyncio.sleep(1)
                revision = await self.read_revision()
                if revision - first > BACKGROUND_WRITES_PER_SECOND * QUIET_SECONDS:
                    since = time.monotonic()
                    first = revision
        return since, await self.read_revision()

    async def read_metrics(self) -> dict[str, float]:
        """Return the operator's metrics by name and labels, without the prefix `disttrain_`."""
        async with self._session.get(f"http://127.0.0.1:{self._cluster.health_port}/metrics") as response:
            samples = re.findall(r"^disttrain_(.+) (\S+)$", await response.text(), re.MULTILINE)
        return {name: float(value) for name, value in samples}

    async def count_operator_writes(self) -> dict[str, float]:
        """Return how many write requests the operator has made, by verb and resource, except for its Lease."""
        writes: dict[str, float] = {}
        for name, value in (await self.read_metrics()).items():
            labels = dict(re.findall(r'(\w+)="([^"]*)"', name))
            is_write = name.startswith("api_requests_total") and labels["verb"] not in ("get", "list")
            if is_write and labels["resource"] != "leases":
                key = f"{labels['verb']} {labels['resource']}"
                writes[key] = writes.get(key, 0) + value
        return writes


async def map_concurrently(function: Callable[[T], Awaitable[R]], items: Iterable[T]) -> list[R]:
    """Apply a function to the items, `CONCURRENCY` at a time, and return the results in order."""
    remaining = enumerate(items)
    results = dict[int, R]()

    async def work() -> None:
        for position, item in remaining:
            results[position] = await function(item)

    await asyncio.gather(*(work() for _ in range(CONCURRENCY)))
    return [results[position] for position in sorted(results)]


async def wait_until(condition: Callable[[], Awaitable[object]], what: str, interval: float = 0.1) -> None:
    """Poll until the condition is true. A failed request counts as false, because a server may still be starting."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    problem = ""
    while time.monotonic() < deadline:
        try:
            if await condition():
                return
        except aiohttp.ClientError as error:
            problem = f": {error}"
        await asyncio.sleep(interval)
    raise TimeoutError(f"timed out waiting for {what}{problem}")
