"""Helpers that create small checkpoints and interfere with saves. Importing this module does not import torch."""

from __future__ import annotations

import fcntl
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from disttrain_runtime.checkpoint.commit import commit_draft
from disttrain_runtime.checkpoint.fence import LOCK, Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, Fingerprint, Manifest, ParameterShape, Sampling
from disttrain_runtime.checkpoint.sharing import CheckpointFile, FileWriter
from disttrain_runtime.checkpoint.volume import Volume

SAMPLING = Sampling(seed=0, randomness="splitmix64-1", samples=100, batch_size=10)
FINGERPRINT = Fingerprint(parameters=(ParameterShape("w", "float32", (64,)),), optimizer="torch.optim.adamw.AdamW")


@dataclass
class CheckpointDir:
    """A job's directory and its fence, with methods that commit test checkpoints."""

    volume: Volume
    fence: Fence

    @property
    def expected(self) -> ExpectedCheckpoint:
        return ExpectedCheckpoint(job="mnist", sampling=SAMPLING, fingerprint=FINGERPRINT)

    def commit(
        self, step: int, files: Mapping[str, CheckpointFile], writer: FileWriter | None = None, **changes: Any
    ) -> Path:
        """Commit a checkpoint with these files. `changes` are fields of its manifest."""
        draft, holder, writer = self.volume.create_draft(step), self.fence.holder, writer or FileWriter()
        try:
            manifest = Manifest(
                job="mnist", job_uid=holder.job_uid, incarnation=holder.incarnation, step=step, world_size=1, epoch=0,
                position=0, sampling=SAMPLING, fingerprint=FINGERPRINT,
                files=tuple(writer.write(draft, name, file) for name, file in files.items()),
            )  # fmt: skip
            return commit_draft(self.volume, self.fence, draft, replace(manifest, **changes)).path
        finally:
            self.volume.try_discard(draft)

    def save(self, step: int, **changes: Any) -> Path:
        """Commit a checkpoint whose weights all equal `step`."""
        import torch

        optimizer = {"state": {0: {"step": torch.tensor(1.0)}}, "lr": 0.1}
        return self.commit(step, capture(state_of(step) | {"optimizer": optimizer}), **changes)

    def save_sharded(self, step: int) -> Path:
        """Commit the same weights as `save`, in two shards."""
        import torch

        from disttrain_runtime.serialization.structure import TensorSlice

        files = {}
        for shard in (0, 1):
            half = TensorSlice(torch.full((32,), float(step)), (32 * shard,), (64,))
            files |= capture({f"part_{shard}": {"model": {"w": half}}}, shard)
        return self.commit(step, files)


def make_checkpoint_dir(job_dir: Path) -> CheckpointDir:
    """Create a job's directory and claim it for incarnation 1."""
    volume, fence = Volume(job_dir), Fence(job_dir, FenceHolder("uid", 1))
    volume.create()
    fence.claim()
    return CheckpointDir(volume, fence)


def capture(state: Mapping[str, Any], shard: int | None = None) -> dict[str, CheckpointFile]:
    """Return the files of a state without frozen parameters."""
    from disttrain_runtime.task.checkpoint.files import TaskFiles

    return TaskFiles().capture(state, {}, shard=shard)


def state_of(value: float) -> dict[str, Any]:
    """Return a state dict whose weights all equal `value`."""
    import torch

    return {"model": {"w": torch.full((64,), float(value))}}


def flip_last_bit(path: Path) -> None:
    """Damage a file in place, and thereby all hard links to it."""
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)


@contextmanager
def block_commits(job: CheckpointDir) -> Iterator[None]:
    """Hold the fence's lock, so that a save blocks just before its commit."""
    with (job.volume.job_dir / LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def wait_for_draft(job: CheckpointDir) -> None:
    """Wait until a save has written everything and only needs to commit."""
    deadline = time.monotonic() + 60
    while not list(job.volume.checkpoints.glob(".writing-*/manifest.json")):
        assert time.monotonic() < deadline
        time.sleep(0.005)


def running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False
