"""Helpers that create small checkpoints and interfere with saves. Importing this module does not import torch."""

from __future__ import annotations

import fcntl
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from disttrain_runtime.checkpoint.sharded import ShardedTarget, make_draft_name

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint.commit import commit_sharded, write_checkpoint, write_shard
from disttrain_runtime.checkpoint.fence import LOCK, Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import (
    CheckpointMetadata,
    ExpectedCheckpoint,
    Fingerprint,
    ParameterShape,
    Sampling,
)
from disttrain_runtime.checkpoint.volume import Volume

if TYPE_CHECKING:
    from disttrain_runtime.checkpoint.saver import Saver

DRAFT_NAME = make_draft_name(20, 7, num_shards=2)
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

    def metadata(self, step: int, **changes: Any) -> CheckpointMetadata:
        defaults: dict[str, Any] = {"job": "mnist", "step": step, "world_size": 1, "epoch": 0, "position": 0}
        return CheckpointMetadata(**(defaults | {"sampling": SAMPLING, "fingerprint": FINGERPRINT} | changes))

    def save(self, step: int, **changes: Any) -> Path:
        """Commit a checkpoint whose weights all equal `step`."""
        import torch

        from disttrain_runtime.checkpoint.task.snapshot import SnapshotBuffers

        state = {
            "model": {"w": torch.full((64,), float(step))},
            "optimizer": {"state": {0: {"step": torch.tensor(1.0)}}, "lr": 0.1},
        }
        return write_checkpoint(
            self.volume, self.fence, SnapshotBuffers().capture(state).finish(), self.metadata(step, **changes)
        ).path

    def save_sharded(self, step: int) -> Path:
        """Commit the same weights as `save`, in two shards."""
        import torch

        from disttrain_runtime.checkpoint.task.snapshot import SnapshotBuffers
        from disttrain_runtime.serialization.structure import TensorSlice

        draft = self.volume.open_sharded_draft(make_draft_name(step, step, num_shards=2))
        for shard in (0, 1):
            half = TensorSlice(torch.full((32,), float(step)), (32 * shard,), (64,))
            snapshot = SnapshotBuffers().capture({f"part_{shard}": {"model": {"w": half}}}).finish()
            write_shard(draft, shard, snapshot, self.metadata(step), self.fence)
        return commit_sharded(self.volume, self.fence, draft).path


def make_checkpoint_dir(job_dir: Path) -> CheckpointDir:
    """Create a job's directory and claim it for incarnation 1."""
    volume, fence = Volume(job_dir), Fence(job_dir, FenceHolder("uid", 1))
    volume.create()
    fence.claim()
    return CheckpointDir(volume, fence)


def write_half(
    saver: Saver, job: CheckpointDir, rank: int, draft_name: str = DRAFT_NAME
) -> list[Checkpoint | CheckpointProblem]:
    """Write the shard of rank 0 or 1 for step 20, with half of the weights, and return the result."""
    import torch

    from disttrain_runtime.serialization.structure import TensorSlice

    half = TensorSlice(torch.full((32,), 20.0 + rank), (32 * rank,), (64,))
    saver.save({f"part_{rank}": {"model": {"w": half}}}, job.metadata(20), sharded=ShardedTarget(draft_name, rank))
    return saver.finish()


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


def kill_rank_zero_during_save(job: CheckpointDir) -> None:
    """Fork a rank that commits step 1, kill it just before it commits step 2, and wait for its writer to exit."""
    from_child, to_parent = os.pipe()
    from_parent, to_child = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            _run_rank_zero(job, from_parent, to_parent)
        finally:
            os._exit(1)
    os.read(from_child, 1)
    with block_commits(job):
        os.write(to_child, b".")
        writer = int(os.read(from_child, 20))
        assert running(writer)
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        deadline = time.monotonic() + 60
        while running(writer):
            assert time.monotonic() < deadline
            time.sleep(0.001)
    for fd in (from_child, to_parent, from_parent, to_child):
        os.close(fd)


def _run_rank_zero(job: CheckpointDir, from_parent: int, to_parent: int) -> None:
    from disttrain_runtime.checkpoint.saver import Saver

    saver = Saver(job.volume, job.fence, keep=2, asynchronous=True, committed=None, rejected=())
    saver.save(state_of(1), job.metadata(1))
    saver.finish()
    os.write(to_parent, b".")
    os.read(from_parent, 1)
    saver.save(state_of(2), job.metadata(2))
    wait_for_draft(job)
    os.write(to_parent, str(saver.writer_pid).encode())
    signal.pause()
