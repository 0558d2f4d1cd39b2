"""Helpers for tests of remote storage. They do not need torch."""

from __future__ import annotations

import uuid
from pathlib import Path

from obstore.store import MemoryStore

from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.remote.claim import parse_step
from disttrain_runtime.checkpoint.remote.store import Store
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.checkpoint.volume import Volume
from support.checkpoints import CheckpointDir


def memory_store() -> Store:
    """Return an empty store that exists only in this process."""
    return Store(MemoryStore(), "memory://")


def commit_fake_checkpoint(job: CheckpointDir, step: int, header: bytes = b"header") -> Path:
    """Commit a checkpoint with valid digests but fake tensor data."""
    model = CheckpointFile([header, bytes([step % 256]) * 100_000])
    return job.commit(step, {"structure.json": CheckpointFile([b"{}"]), "model.safetensors": model})


def fence_of(job: CheckpointDir, holder: FenceHolder) -> Fence:
    """Return the fence of another process for the same directory."""
    return Fence(job.volume.job_dir, holder)


def new_volume(job: CheckpointDir, holder: FenceHolder) -> CheckpointDir:
    """Return a new, empty and claimed directory for the same job, as after the loss of the volume."""
    job_dir = job.volume.job_dir.with_name(f"mnist-{uuid.uuid4().hex[:6]}")
    volume, fence = Volume(job_dir), Fence(job_dir, holder)
    volume.create()
    fence.claim()
    return CheckpointDir(volume, fence)


def list_remote_steps(store: Store) -> list[int]:
    """Return the remote steps that have a manifest, newest first."""
    names = store.list_directories("checkpoints")
    return sorted((parse_step(n) or 0 for n in names if store.exists(f"checkpoints/{n}/manifest.json")), reverse=True)
