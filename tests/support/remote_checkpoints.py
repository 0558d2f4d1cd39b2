"""A second tier to damage, and checkpoints to put there; without torch."""

from __future__ import annotations

import uuid
from pathlib import Path

from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.remote.claim import step_of
from disttrain_runtime.checkpoint.remote.store import Store
from disttrain_runtime.checkpoint.snapshot import SharedMemory, Snapshot, SnapshotFile
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import write_checkpoint
from support.checkpoints import CheckpointDir


def memory_store() -> Store:
    """In this process only."""
    import fsspec

    root = f"/{uuid.uuid4().hex}"
    return Store(fsspec.filesystem("memory"), root, f"memory:/{root}")


def committed(job: CheckpointDir, step: int) -> Path:
    """A checkpoint on the volume: whole for everybody who does not look into its tensors."""
    block = SharedMemory.make(100_000)
    block.map[:] = bytes([step % 256]) * 100_000
    files = {"structure.json": SnapshotFile(b"{}"), "model.safetensors": SnapshotFile(b"header", block)}
    return write_checkpoint(job.volume, job.fence, Snapshot(files), job.metadata(step)).path


def fence_of(job: CheckpointDir, holder: FenceHolder) -> Fence:
    """Another process's."""
    return Fence(job.volume.job_dir, holder)


def new_volume(job: CheckpointDir, holder: FenceHolder) -> CheckpointDir:
    """The same job with an empty volume, claimed."""
    job_dir = job.volume.job_dir.with_name(f"mnist-{uuid.uuid4().hex[:6]}")
    volume, fence = Volume(job_dir), Fence(job_dir, holder)
    volume.create()
    fence.claim()
    return CheckpointDir(volume, fence)


def good(store: Store) -> list[int]:
    """Steps that have a manifest, newest first."""
    found = store.folders("checkpoints")
    return sorted((step_of(n) or 0 for n in found if store.exists(f"checkpoints/{n}/manifest.json")), reverse=True)
