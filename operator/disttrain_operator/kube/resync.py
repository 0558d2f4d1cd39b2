"""Compares the cache with a listing of its own: finds what a watch never tells.

A watch that had to start over lists what is there but says nothing of what went meanwhile; and a watch that hangs says
nothing at all. So from time to time the names, UIDs and versions are listed (metadata only): what is not there is dropped,
and what stays different for too long means that the watch is blind, which the liveness probe reports.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence

from disttrain_contract import labels
from disttrain_operator.kube.cache import Cache, Key
from disttrain_operator.kube.errors import ClusterError, NotFound, Refused
from disttrain_operator.kube.kinds import JOBS, PODS, Api, Kind

log = logging.getLogger(__name__)

EVERY_SECONDS = 300.0
"""A listing of 5,000 objects is about 10 MB on the wire."""
AFTER_RELIST_SECONDS = 5.0
"""A watch that started over is compared soon: deletions were missed only then. The wait lets its events arrive."""
FIRST_SECONDS = 0.2
"""How often it is seen, at the start, whether the watches have delivered what the first listing showed."""
FIRST_LOOKS = 100
"""After twenty seconds it is listed anew: what is missing may have gone before the watches began."""
AGAIN_SECONDS = 1.0
"""How often it is seen whether the watches have caught up when this replica begins to lead."""
REACH_SECONDS = 2.0
REOPENED_SECONDS = 60.0
"""How often it is seen whether a namespace may be listed that was left out."""
LATE_SECONDS = 300.0
"""What was there at the start and has not been delivered by then will not come: a first watch that was cut in the middle goes on behind it."""
BLIND_SECONDS = 60.0
"""A change that a watch has not delivered after this long will not come."""


class Resync:
    """`exists` is set when jobs can be listed at all, `synced` when the watches have delivered what was there then. Which namespaces are
    looked after is settled with `exists`: a deleted one takes the Role along that lets us list there, and must not hold up the others."""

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
        self._left_out: Sequence[str | None] = ()
        self._on_change = on_change
        self._clock = clock
        self._wanted = asyncio.Event()
        self._different: dict[str, tuple[str | None, float]] = {}
        self._late_since: float | None = None
        """The first listing had something that no watch has delivered yet."""
        self.exists = asyncio.Event()
        self.synced = asyncio.Event()

    def relisted(self) -> None:
        """A watch has started over."""
        if self.synced.is_set():
            self._wanted.set()

    @property
    def missed(self) -> int:
        """Objects that differ from the last listing."""
        return len(self._different)

    @property
    def namespaces(self) -> tuple[str, ...]:
        """Those to be watched, once `exists` is set. Empty: all."""
        return tuple(n for n in self._namespaces if n is not None)

    async def reopened(self) -> None:
        """Returns when a namespace that was left out may be listed: only a new start watches it."""
        while True:
            await asyncio.sleep(REOPENED_SECONDS)
            for namespace in self._left_out:
                try:
                    refused = await self._refusal(namespace)
                except ClusterError:
                    continue
                if refused is None:
                    log.warning("namespace %s may be listed now: starting anew to watch it", namespace)
                    return

    async def _reach(self) -> None:
        """The CustomResourceDefinition may come after the operator."""
        while not self.exists.is_set():
            try:
                answers = {namespace: await self._refusal(namespace) for namespace in self._namespaces}
                self._settle({namespace: refused for namespace, refused in answers.items() if refused is not None})
                self.exists.set()
                return
            except NotFound:
                log.warning("there is no CustomResourceDefinition of %s yet: waiting for it", labels.KIND)
            except ClusterError as error:
                log.warning("cannot list jobs, trying again: %s", error)
            await asyncio.sleep(REACH_SECONDS)

    def _settle(self, refused: Mapping[str | None, Refused]) -> None:
        """Go on with the namespaces that may be listed. Raises a refusal when there is none."""
        if len(refused) == len(self._namespaces):
            raise next(iter(refused.values()))
        for namespace, error in refused.items():
            log.warning("namespace %s is left out until it may be listed: %s", namespace, error)
        self._left_out = tuple(refused)
        self._namespaces = [n for n in self._namespaces if n not in refused]

    async def _refusal(self, namespace: str | None) -> Refused | None:
        """Why jobs or pods may not be listed there."""
        try:
            for kind, selector in ((JOBS, ""), (PODS, labels.JOB)):
                async for _ in self._api.listing(kind, namespace, selector):
                    break
        except Refused as error:
            return error
        return None

    def problem(self) -> str | None:
        """A sentence when a watch is blind."""
        if self._late_since is not None and self._clock() - self._late_since > LATE_SECONDS:
            return f"the watches have not delivered for {self._clock() - self._late_since:.0f} s what was there at the start"
        oldest = min((since for _, since in self._different.values()), default=None)
        if oldest is None or self._clock() - oldest < BLIND_SECONDS:
            return None
        return f"the watches have missed changes of {len(self._different)} objects for {self._clock() - oldest:.0f} s"

    async def run(self) -> None:
        """Catch up, then compare until cancelled."""
        await self.catch_up()
        while True:
            await self._pause()
            try:
                await self.compare()
            except ClusterError as error:
                log.warning("cannot list: %s", error)
                self._wanted.set()  # what it was to find still waits for it

    async def catch_up(self) -> None:
        """Returns when the watches have delivered everything that was there."""
        await self._reach()
        while not self.synced.is_set():
            try:
                missing = set(await self._listed(JOBS, "")) | set(await self._listed(PODS, labels.JOB))
            except ClusterError as error:
                log.warning("cannot list, trying again: %s", error)
                self._late_since = None
                await asyncio.sleep(REACH_SECONDS)
                continue
            self._late_since = self._clock() if self._late_since is None else self._late_since
            for _ in range(FIRST_LOOKS):
                missing = {uid for uid in missing if not self._cache.has_met(uid)}
                if not missing:
                    log.info("the watches have delivered everything that was there at the start")
                    self._late_since = None
                    self.synced.set()
                    return
                await asyncio.sleep(FIRST_SECONDS)

    async def caught_up(self) -> None:
        """Returns when the watches have delivered all that differs from a listing made now."""
        late = await self._differences()
        while late:
            await asyncio.sleep(AGAIN_SECONDS)
            found = await self._differences()
            late = {uid: version for uid, version in late.items() if uid in found and found[uid] == version}

    async def _differences(self) -> dict[str, str | None]:
        """UID → the version in the cache, as soon as the server answers."""
        while True:
            try:
                await self.compare()
                return {uid: version for uid, (version, _) in self._different.items()}
            except Refused as error:
                log.warning("cannot compare before leading: %s", error)
                return {}  # a namespace that has gone took its Role along, and the others do not wait for it
            except ClusterError as error:
                log.warning("cannot list, trying again: %s", error)
                await asyncio.sleep(REACH_SECONDS)

    async def _pause(self) -> None:
        wait = AFTER_RELIST_SECONDS if self._different else EVERY_SECONDS
        try:
            await asyncio.wait_for(self._wanted.wait(), wait)
        except TimeoutError:
            return
        self._wanted.clear()
        await asyncio.sleep(AFTER_RELIST_SECONDS)

    async def compare(self) -> None:
        """One look at everything."""
        different = await self._compare(JOBS, "", self._cache.job_versions, self._job_gone)
        different |= await self._compare(PODS, labels.JOB, self._cache.pod_versions, self._pod_gone)
        now = self._clock()
        # Different in the same way as at the last look: since then. Otherwise events flow, and the count starts afresh.
        self._different = {
            uid: known if (known := self._different.get(uid)) is not None and known[0] == version else (version, now)
            for uid, version in different.items()
        }

    async def _listed(self, kind: Kind, selector: str) -> dict[str, str]:
        """UID → version, as it is."""
        found: dict[str, str] = {}
        for namespace in self._namespaces:
            async for item in self._api.listing(kind, namespace, selector):
                found[item.uid] = item.version
        return found

    async def _compare(
        self, kind: Kind, selector: str, versions: Callable[[], dict[str, str]], gone: Callable[[str], None]
    ) -> dict[str, str | None]:
        """UID → the version in the cache (None: not there), for what differs from the listing. Drops what has gone."""
        before = versions()
        listed = await self._listed(kind, selector)
        for uid in before.keys() - listed.keys():
            gone(uid)
        after = versions()
        # Only what has stood still since before the listing can be compared with it.
        return {
            uid: after.get(uid)
            for uid, version in listed.items()
            if after.get(uid) != version and after.get(uid) == before.get(uid)
        }

    def _job_gone(self, uid: str) -> None:
        if (key := self._cache.job_gone(uid)) is not None:
            log.warning("job %s/%s has gone without a word of the watch", *key)
            self._on_change(key)

    def _pod_gone(self, uid: str) -> None:
        if (key := self._cache.pod_gone(uid)) is not None:
            log.warning("a pod of job %s/%s has gone without a word of the watch", *key)
            self._on_change(key)
