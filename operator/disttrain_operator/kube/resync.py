"""Compares the cache with periodic lists of metadata, to detect the changes that the watches have missed.

A restarted watch does not report the objects that were deleted in the meantime, and a hung watch reports nothing.
`Resync` removes deleted objects from the cache, and fails the liveness probe if other differences persist. It also
tells `process` when the cache is complete.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence

from disttrain_contract import labels
from disttrain_operator.core.wording import format_count
from disttrain_operator.kube.cache import Cache, Key
from disttrain_operator.kube.errors import ClusterError, NotFound, Rejected
from disttrain_operator.kube.kinds import JOBS, PODS, Api, Kind

logger = logging.getLogger(__name__)

RESYNC_SECONDS = 300.0
"""The regular interval between comparisons. A list of 5,000 objects is about 10 MB."""
AFTER_RELIST_SECONDS = 5.0
"""The delay between a watch restart and the next comparison, which lets the watch's events arrive."""
INITIAL_POLL_SECONDS = 0.2
"""The interval at which the initial sync checks whether the cache contains all listed objects."""
INITIAL_POLLS = 100
"""The number of these checks, or 20 s, before listing again.

A missing object may have been deleted before the watch.
"""
LEADER_POLL_SECONDS = 1.0
"""The interval between comparisons while a new leader waits for its watches."""
RETRY_SECONDS = 2.0
ACCESS_CHECK_SECONDS = 60.0
"""The interval at which access to the excluded namespaces is checked."""
INITIAL_SYNC_TIMEOUT_SECONDS = 300.0
"""The liveness limit for the initial sync. A first watch that is interrupted resumes without the objects it skipped."""
STALE_TIMEOUT_SECONDS = 60.0
"""The liveness limit for a change that a watch has not delivered."""


class Resync:
    """Verifies the cache against the API server.

    A namespace in which the operator may not list is excluded at startup. Deleting a namespace also deletes the
    operator's Role in it, and that must not block the others.

    Attributes:
        listable: Set once jobs can be listed and `namespaces` is final.
        synced: Set once the watches have delivered all objects that existed at startup.
    """

    def __init__(
        self,
        api: Api,
        cache: Cache,
        namespaces: Sequence[str],
        on_change: Callable[[Key], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._api = api
        self._cache = cache
        self._namespaces: Sequence[str | None] = namespaces or [None]
        self._excluded: Sequence[str | None] = ()
        self._on_change = on_change
        self._clock = clock
        self._compare_requested = asyncio.Event()
        self._differences_by_uid: dict[str, tuple[str | None, float]] = {}
        self._syncing_since: float | None = None
        """When the initial sync began to wait for listed objects, or None if it is not waiting."""
        self.listable = asyncio.Event()
        self.synced = asyncio.Event()

    def on_relist(self) -> None:
        """Schedule a comparison because a watch has restarted."""
        if self.synced.is_set():
            self._compare_requested.set()

    @property
    def missed(self) -> int:
        """The number of objects that differed from the cache in the last comparison."""
        return len(self._differences_by_uid)

    @property
    def namespaces(self) -> tuple[str, ...]:
        """The namespaces to watch, valid once `listable` is set. Empty means all."""
        return tuple(n for n in self._namespaces if n is not None)

    async def wait_for_new_access(self) -> None:
        """Wait until an excluded namespace becomes accessible. The operator must then restart to watch it."""
        while True:
            await asyncio.sleep(ACCESS_CHECK_SECONDS)
            for namespace in self._excluded:
                try:
                    forbidden = await self._check_access(namespace)
                except ClusterError:
                    continue
                if forbidden is None:
                    logger.warning("namespace %s is accessible now; restarting to watch it", namespace)
                    return

    async def _wait_until_listable(self) -> None:
        """Wait until jobs can be listed. The CRD may be installed after the operator."""
        while not self.listable.is_set():
            try:
                errors = {namespace: await self._check_access(namespace) for namespace in self._namespaces}
                self._exclude_namespaces(
                    {namespace: forbidden for namespace, forbidden in errors.items() if forbidden is not None}
                )
                self.listable.set()
                return
            except NotFound:
                logger.warning("there is no CustomResourceDefinition of %s yet: waiting for it", labels.KIND)
            except ClusterError as error:
                logger.warning("cannot list jobs, trying again: %s", error)
            await asyncio.sleep(RETRY_SECONDS)

    def _exclude_namespaces(self, forbidden: Mapping[str | None, Rejected]) -> None:
        """Exclude the namespaces that cannot be listed. Raise the first error if that applies to all of them."""
        if len(forbidden) == len(self._namespaces):
            raise next(iter(forbidden.values()))
        for namespace, error in forbidden.items():
            logger.warning("namespace %s is excluded until it can be listed: %s", namespace, error)
        self._excluded = tuple(forbidden)
        self._namespaces = [n for n in self._namespaces if n not in forbidden]

    async def _check_access(self, namespace: str | None) -> Rejected | None:
        """Return the error if listing jobs or pods in the namespace is forbidden."""
        try:
            for kind, selector in ((JOBS, ""), (PODS, labels.JOB)):
                async for _ in self._api.list_metadata(kind, namespace, selector):
                    break
        except Rejected as error:
            return error
        return None

    def check_health(self) -> str | None:
        """Return an error message for the liveness probe if a watch is not delivering events."""
        if self._syncing_since is not None and self._clock() - self._syncing_since > INITIAL_SYNC_TIMEOUT_SECONDS:
            return f"the initial sync of the cache has not finished after {self._clock() - self._syncing_since:.0f} s"
        oldest = min((since for _, since in self._differences_by_uid.values()), default=None)
        if oldest is None or self._clock() - oldest < STALE_TIMEOUT_SECONDS:
            return None
        objects = format_count(len(self._differences_by_uid), "object")
        return f"the watches have missed changes of {objects} for {self._clock() - oldest:.0f} s"

    async def run(self) -> None:
        """Wait for the initial sync, and then compare periodically until cancelled."""
        await self.wait_for_initial_sync()
        while True:
            await self._wait_for_next_comparison()
            try:
                await self.compare()
            except ClusterError as error:
                logger.warning("cannot list: %s", error)
                self._compare_requested.set()  # Retry soon.

    async def wait_for_initial_sync(self) -> None:
        """Wait until the watches have delivered every object that existed at startup, and set `synced`."""
        await self._wait_until_listable()
        while not self.synced.is_set():
            try:
                missing = set(await self._list_versions(JOBS, "")) | set(await self._list_versions(PODS, labels.JOB))
            except ClusterError as error:
                logger.warning("cannot list, trying again: %s", error)
                self._syncing_since = None
                await asyncio.sleep(RETRY_SECONDS)
                continue
            self._syncing_since = self._clock() if self._syncing_since is None else self._syncing_since
            for _ in range(INITIAL_POLLS):
                missing = {uid for uid in missing if not self._cache.has_seen(uid)}
                if not missing:
                    logger.info("the cache has synced")
                    self._syncing_since = None
                    self.synced.set()
                    return
                await asyncio.sleep(INITIAL_POLL_SECONDS)

    async def wait_until_current(self) -> None:
        """Wait until the watches have delivered every change that a list made now shows."""
        pending = await self._find_differences()
        while pending:
            await asyncio.sleep(LEADER_POLL_SECONDS)
            current = await self._find_differences()
            pending = {uid: version for uid, version in pending.items() if uid in current and current[uid] == version}

    async def _find_differences(self) -> dict[str, str | None]:
        """Compare, retrying on errors, and return the cached version of each differing object by UID."""
        while True:
            try:
                await self.compare()
                return {uid: version for uid, (version, _) in self._differences_by_uid.items()}
            except Rejected as error:
                logger.warning("cannot compare before leading: %s", error)
                return {}  # A namespace was deleted with the operator's Role in it. That must not block the others.
            except ClusterError as error:
                logger.warning("cannot list, trying again: %s", error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _wait_for_next_comparison(self) -> None:
        wait = AFTER_RELIST_SECONDS if self._differences_by_uid else RESYNC_SECONDS
        try:
            await asyncio.wait_for(self._compare_requested.wait(), wait)
        except TimeoutError:
            return
        self._compare_requested.clear()
        await asyncio.sleep(AFTER_RELIST_SECONDS)

    async def compare(self) -> None:
        """List all jobs and pods, remove deleted ones from the cache, and record the other differences."""
        different = await self._compare(JOBS, "", self._cache.job_versions, self._remove_job)
        different |= await self._compare(PODS, labels.JOB, self._cache.pod_versions, self._remove_pod)
        now = self._clock()
        # A difference keeps its start time only while the cached version stays the same, that is while no event
        # arrives.
        self._differences_by_uid = {
            uid: known
            if (known := self._differences_by_uid.get(uid)) is not None and known[0] == version
            else (version, now)
            for uid, version in different.items()
        }

    async def _list_versions(self, kind: Kind, selector: str) -> dict[str, str]:
        """Return the current resourceVersion of each object by UID."""
        current: dict[str, str] = {}
        for namespace in self._namespaces:
            async for item in self._api.list_metadata(kind, namespace, selector):
                current[item.uid] = item.version
        return current

    async def _compare(
        self, kind: Kind, selector: str, versions: Callable[[], dict[str, str]], on_deleted: Callable[[str], None]
    ) -> dict[str, str | None]:
        """Remove deleted objects of one kind.

        Return the cached version, or None, of each object that differs, by UID.
        """
        before = versions()
        listed = await self._list_versions(kind, selector)
        for uid in before.keys() - listed.keys():
            on_deleted(uid)
        after = versions()
        # An entry that changed during the list cannot be compared with it.
        return {
            uid: after.get(uid)
            for uid, version in listed.items()
            if after.get(uid) != version and after.get(uid) == before.get(uid)
        }

    def _remove_job(self, uid: str) -> None:
        if (key := self._cache.delete_job(uid)) is not None:
            logger.warning("the watch missed the deletion of job %s/%s", *key)
            self._on_change(key)

    def _remove_pod(self, uid: str) -> None:
        if (key := self._cache.delete_pod(uid)) is not None:
            logger.warning("the watch missed the deletion of a pod of job %s/%s", *key)
            self._on_change(key)
