"""Leader election with a Lease, so that only one operator replica acts.

The election in `kubernetes.aio` 37.0 is not used. It waits up to five minutes for a response, which breaks its renew
deadline, and it fails on a refused connection. Durations are measured on the local monotonic clock. The timestamps in
the Lease are for people and other implementations, and are never compared with a local clock.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from disttrain_operator.kube.errors import ClusterError, Conflict, NotFound
from disttrain_operator.kube.kinds import LEASES, Api, Raw
from disttrain_operator.manifests import raw

logger = logging.getLogger(__name__)

LEASE_SECONDS = 15
"""How long a Lease must be unchanged before another replica takes it."""
RENEW_DEADLINE = 10.0
"""How long a leader keeps acting without a renewal. It stops well before it can be replaced."""
RETRY_SECONDS = 2.0
"""The interval between attempts. All three values are client-go's defaults, for which clusters are tuned."""

STALLED_SECONDS = 60.0
"""The liveness limit for the loop, which normally runs every 2 s, or every 7 s while the API server is unresponsive."""


class LeaseLost(Exception):
    """The lease could not be renewed. Another replica may be the leader, so this process must exit."""


class Leader:
    """Acquires and renews the Lease. Call the instance to check leadership.

    `identity` should be the pod's name, so that a restarted container regains the lease immediately.
    """

    def __init__(
        self,
        api: Api,
        *,
        namespace: str,
        name: str,
        identity: str,
        clock: Callable[[], float] = time.monotonic,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._api = api
        self._namespace = namespace
        self._name = name
        self.identity = identity
        self._clock = clock
        self._now = now
        self._observed: tuple[Any, float] | None = None
        self._lease: Raw | None = None
        self._valid_until: float | None = None
        self._last_attempt: float | None = None

    def __call__(self) -> bool:
        """Return whether this process is the leader now."""
        return self._valid_until is not None and self._clock() < self._valid_until

    def check_health(self) -> str | None:
        """Return an error message for the liveness probe if the election loop has stalled."""
        if self._last_attempt is None or self._clock() - self._last_attempt < STALLED_SECONDS:
            return None
        return f"the leader election loop has been stalled for {self._clock() - self._last_attempt:.0f} s"

    async def acquire(self) -> None:
        """Wait until this process is the leader."""
        while not await self._try():
            await asyncio.sleep(RETRY_SECONDS * random.uniform(0.8, 1.2))
        logger.info("leading as %s", self.identity)

    async def keep_renewing(self) -> None:
        """Renew the lease until that fails, and then raise `LeaseLost`."""
        while self():
            await asyncio.sleep(RETRY_SECONDS)
            await self._try()
        self._valid_until = None
        raise LeaseLost(f"lease {self._namespace}/{self._name} could not be renewed for {RENEW_DEADLINE:.0f} s")

    async def release(self) -> None:
        """Release the lease on shutdown, so that the next leader need not wait for it to expire."""
        if self() and self._lease is not None:
            self._valid_until = None
            try:
                async with asyncio.timeout(RETRY_SECONDS):
                    await self._clear_holder(self._lease)
            except (ClusterError, TimeoutError) as error:
                logger.warning("cannot release the lease: %s", error)

    async def _clear_holder(self, lease: Raw) -> None:
        while raw.text(raw.obj(lease, "spec"), "holderIdentity") == self.identity:
            try:
                await self._api.replace(LEASES, self._build_lease(lease, holder=""))
                return
            except Conflict:  # A renewal that the shutdown has cancelled may still have reached the API server.
                lease = await self._api.get(LEASES, self._namespace, self._name)

    async def _try(self) -> bool:
        self._last_attempt = started = self._clock()
        try:
            async with asyncio.timeout(RENEW_DEADLINE / 2):
                acquired = await self._acquire_or_renew()
        except (ClusterError, TimeoutError) as error:
            logger.warning("lease: %s", str(error) or type(error).__name__)
            return False
        if acquired:
            # Counted from before the request, because other replicas count from its arrival.
            self._valid_until = started + RENEW_DEADLINE
        return acquired

    async def _acquire_or_renew(self) -> bool:
        try:
            lease = await self._api.get(LEASES, self._namespace, self._name)
        except NotFound:
            self._lease = await self._api.create(LEASES, self._build_lease(None, holder=self.identity))
            return True
        spec = raw.obj(lease, "spec")
        if not self._is_available(spec):
            return False
        self._lease = await self._api.replace(LEASES, self._build_lease(lease, holder=self.identity))
        return True

    def _is_available(self, spec: Any) -> bool:
        """Return whether the lease is ours, has no holder, or has been unchanged for its duration on our clock."""
        holder = raw.text(spec, "holderIdentity")
        if holder is None or holder == self.identity:
            return True
        record = (holder, spec.get("renewTime"), spec.get("leaseTransitions"))
        now = self._clock()
        if self._observed is None or self._observed[0] != record:
            self._observed = (record, now)
            return False
        return now - self._observed[1] >= (raw.number(spec, "leaseDurationSeconds") or LEASE_SECONDS)

    def _build_lease(self, lease: Raw | None, *, holder: str) -> Raw:
        """Return the Lease to write, with the resourceVersion that was read."""
        old = raw.obj(lease or {}, "spec")
        stamp = self._now().strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        same = raw.text(old, "holderIdentity") == holder
        transitions = raw.integer(old, "leaseTransitions") or 0
        meta: Raw = {"name": self._name, "namespace": self._namespace}
        if lease is not None:
            meta["resourceVersion"] = lease["metadata"].get("resourceVersion")
        return {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": meta,
            "spec": {
                "holderIdentity": holder,
                "leaseDurationSeconds": LEASE_SECONDS if holder else 1,
                "acquireTime": old.get("acquireTime", stamp) if same else stamp,
                "renewTime": stamp,
                "leaseTransitions": transitions + (0 if lease is None or same or not holder else 1),
            },
        }
