"""The agent's thread that restores the caches until the pod starts ranks, and stores them once the ranks train."""

from __future__ import annotations

import asyncio
import errno
import logging
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from disttrain_contract import env
from disttrain_contract.agent_protocol import Preparation
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.optional.caches.files import CACHES, is_own_cache
from disttrain_runtime.optional.caches.store import CacheStore
from disttrain_runtime.system.cache_copies import delete_cache_copies
from disttrain_runtime.system.mounts import find_mount

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.5
SCAN_SECONDS = 30.0
STALL_SECONDS = 30.0
"""A pod starts without the caches if the volume delivers nothing for this long."""
CLOSE_SECONDS = 5.0


class CacheSync:
    """Copies the caches of a pod with a volume. Create it on the event loop, before the pod imports any library."""

    def __init__(self, worker: env.WorkerEnv, environment: Mapping[str, str]) -> None:
        self._job_dir = Path(get_job_directory(worker) or "")
        self._root = Path(environment[env.POD_CACHE])
        self._identity = repr([worker.job_uid, environment.get(env.IMAGE), environment.get(env.SOURCE_DIGEST)])
        is_enabled = not find_mount(self._job_dir).bucket_scheme
        self._caches = [cache for cache in CACHES if is_enabled and is_own_cache(self._root, cache)]
        self._loop = asyncio.get_running_loop()
        self._read_at = time.monotonic() if self._caches else None
        """When the restore has last made progress, or None if there is none."""
        self._has_started_ranks = False
        self._is_finished = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def preparation(self) -> Preparation | None:
        """The restore in progress. The operator starts the group, and with it all timeouts, only afterwards."""
        read_at = self._read_at
        if self._has_started_ranks or read_at is None or time.monotonic() - read_at > STALL_SECONDS:
            return None
        return Preparation(activity="restoring compiled code and downloaded models from the volume")

    def start(self, has_trained: Callable[[], bool], on_change: Callable[[], None]) -> None:
        """Start the thread, which calls `has_trained`. `on_change` runs on the event loop for `preparation`."""
        if self._caches:
            self._thread = threading.Thread(target=self._run, args=(has_trained, on_change), name="caches", daemon=True)
            self._thread.start()
            self._watch_restore(on_change, self.preparation)

    def stop_restoring(self) -> None:
        """Take note that the pod has ranks."""
        self._has_started_ranks = True

    async def close(self) -> None:
        """Delete the copies once the program has succeeded. After any other end, the next pod needs them."""
        if self._thread is not None:
            self._is_finished.set()
            await asyncio.to_thread(self._thread.join, CLOSE_SECONDS)

    def _watch_restore(self, on_change: Callable[[], None], before: Preparation | None) -> None:
        if (preparation := self.preparation) != before:
            on_change()
        if not self._has_started_ranks:
            self._loop.call_later(POLL_SECONDS, self._watch_restore, on_change, preparation)

    def _record_read(self) -> None:
        self._read_at = time.monotonic()

    def _run(self, has_trained: Callable[[], bool], on_change: Callable[[], None]) -> None:
        store = CacheStore(self._root, self._caches, self._job_dir, self._identity)
        with suppress(OSError):
            store.delete_outdated()
        store_at, last_error = 0.0, ""
        while not self._is_finished.is_set():
            try:
                store.release_room()
                if not self._has_started_ranks:
                    store.restore(self._record_read)
                elif has_trained() and time.monotonic() >= store_at:
                    store_at = time.monotonic() + SCAN_SECONDS
                    store.store()
            except BlockingIOError:
                pass  # Another pod is storing, most likely the same files.
            except (OSError, ValueError) as error:
                if str(error) != last_error:
                    logger.warning("the caches were not copied, so a new pod may compile or download again: %s", error)
                last_error = str(error)
                if store_at and getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
                    delete_cache_copies(self._job_dir)  # The free space may not show a quota.
                    store_at = float("inf")
            if self._read_at is not None:
                self._read_at = None
                self._loop.call_soon_threadsafe(on_change)
            self._is_finished.wait(POLL_SECONDS)
        delete_cache_copies(self._job_dir)
