"""The kopf handlers, which put each watch event into the cache and the job's key into the work queue.

kopf is used only for its watches, and only here and in `kopf_settings`. It writes no finalizers, annotations or events.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import kopf

from disttrain_contract import labels
from disttrain_operator.kube.cache import Cache, Key
from disttrain_operator.kube.client import Credentials
from disttrain_operator.kube.kinds import JOBS, PODS, Kind

logger = logging.getLogger(__name__)


class Watch:
    """Handles the watch events of jobs and worker pods.

    Args:
        cache: The cache to update.
        add: Queues a job's key.
        on_pod_gone: Called with the UID of a deleted pod.
        on_event: Called with the resource name for each event.
        on_relist: Called for each object of a list, that is when a watch starts or restarts.
    """

    def __init__(
        self,
        cache: Cache,
        add: Callable[[Key], None],
        *,
        on_pod_gone: Callable[[str], None] = lambda uid: None,
        on_event: Callable[[str], None] = lambda resource: None,
        on_relist: Callable[[], None] = lambda: None,
    ) -> None:
        self._cache = cache
        self._add = add
        self._on_pod_gone = on_pod_gone
        self._on_event = on_event
        self._on_relist = on_relist

    async def job(self, event: kopf.RawEvent, **_: Any) -> None:
        """Handle an event of a DistTrainJob."""
        obj = self._unpack_event(labels.PLURAL, event)
        key = (obj["metadata"].get("namespace", ""), obj["metadata"]["name"])
        if event["type"] == "DELETED":
            self._cache.delete_job(obj["metadata"].get("uid", ""))
        else:
            self._update_cache(JOBS, event, obj, self._cache.update_job)
        self._add(key)

    async def pod(self, event: kopf.RawEvent, **_: Any) -> None:
        """Handle an event of a worker pod."""
        obj = self._unpack_event("pods", event)
        if event["type"] == "DELETED":
            uid = obj["metadata"].get("uid", "")
            key = self._cache.delete_pod(uid)
            self._on_pod_gone(uid)
        else:
            key = self._update_cache(PODS, event, obj, self._cache.update_pod)
        if key is not None:
            self._add(key)

    def _update_cache(
        self, kind: Kind, event: kopf.RawEvent, obj: dict[str, Any], update: Callable[[dict[str, Any]], Key | None]
    ) -> Key | None:
        uid = obj["metadata"].get("uid", "")
        if event["type"] == "ADDED":
            self._cache.clear_tombstone(uid)
        try:
            key = update(obj)
        except Exception:  # kopf would skip the object, and the initial sync would wait for it forever.
            logger.exception("cannot parse %s %s", kind.plural, obj["metadata"].get("name"))
            self._cache.mark_unreadable(kind, obj)
            return None
        self._cache.mark_readable(kind, uid)
        return key

    def _unpack_event(self, resource: str, event: kopf.RawEvent) -> dict[str, Any]:
        self._on_event(resource)
        if event["type"] is None:  # kopf's marker for an object from a list.
            self._on_relist()
        return dict(event["object"])


def build_registry(watch: Watch, credentials: Callable[[], Awaitable[Credentials]]) -> kopf.OperatorRegistry:
    """Return a kopf registry with the two event handlers and a login handler."""
    registry = kopf.OperatorRegistry()

    async def login(**_: Any) -> kopf.ConnectionInfo:
        current = await credentials()
        return kopf.ConnectionInfo(
            server=current.server,
            ca_path=current.ca_path,
            certificate_path=current.certificate_path,
            private_key_path=current.private_key_path,
            token=current.token,
            insecure=current.insecure,
            proxy_url=current.proxy,
        )

    kopf.on.login(registry=registry, id="login")(login)
    kopf.on.event(labels.GROUP, labels.VERSION, labels.PLURAL, registry=registry, id="job")(watch.job)
    kopf.on.event("", "v1", "pods", registry=registry, id="pod")(watch.pod)
    return registry


async def watch_forever(
    registry: kopf.OperatorRegistry,
    namespaces: Sequence[str],
    *,
    started: asyncio.Event,
    settings: kopf.OperatorSettings,
) -> None:
    """Run the watches until cancelled.

    A failed watch raises, so that an operator without data does not look healthy.
    """
    await kopf.operator(
        registry=registry,
        settings=settings,
        standalone=True,
        clusterwide=not namespaces,
        namespaces=tuple(namespaces),
        ready_flag=started,
    )
