"""The job's storage, as the agent sees it. `interface` has what `App` calls, and `volume` the usual implementation."""

from __future__ import annotations

from collections.abc import Mapping
from pkgutil import resolve_name

from disttrain_contract.env import WorkerEnv
from disttrain_runtime.agent.storage.interface import PodStorage, StorageCallbacks
from disttrain_runtime.agent.storage.volume import VolumeStorage

BUCKET_STORAGE = "disttrain_runtime.optional.bucket.storage:BucketStorage"


def open_storage(worker: WorkerEnv, environment: Mapping[str, str], callbacks: StorageCallbacks) -> PodStorage:
    """Return the storage of this pod, and start its threads. Call this on the event loop."""
    storage_class: type[PodStorage] = VolumeStorage
    if worker.run.checkpoint.is_remote_only:
        storage_class = resolve_name(BUCKET_STORAGE)
    return storage_class(worker, environment, callbacks)
