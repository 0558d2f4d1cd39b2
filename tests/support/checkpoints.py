"""Small checkpoints to damage."""

from __future__ import annotations

import fcntl
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from disttrain_runtime.checkpoint.fence import LOCK, Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import (
    CheckpointMetadata,
    ExpectedCheckpoint,
    Fingerprint,
    ParameterShape,
    Sampling,
)
from disttrain_runtime.checkpoint.sharded import make_draft_name
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import commit_sharded, write_checkpoint, write_shard

SAMPLING = Sampling(seed=0, randomness="splitmix64-1", samples=100, batch_size=10)
FINGERPRINT = Fingerprint(parameters=(ParameterShape("w", "float32", (64,)),), optimizer="torch.optim.adamw.AdamW")


@dataclass
class CheckpointDir:
    """A job's volume with checkpoints on it."""

    volume: Volume
    fence: Fence

    @property
    def expected(self) -> ExpectedCheckpoint:
        return ExpectedCheckpoint(job="mnist", sampling=SAMPLING, fingerprint=FINGERPRINT)

    def metadata(self, step: int, **changes: Any) -> CheckpointMetadata:
        given: dict[str, Any] = {"job": "mnist", "step": step, "world_size": 1, "epoch": 0, "position": 0}
        return CheckpointMetadata(**(given | {"sampling": SAMPLING, "fingerprint": FINGERPRINT} | changes))

    def save(self, step: int, **changes: Any) -> Path:
        """A real checkpoint whose weights are all `step`."""
        import torch

        from disttrain_runtime.checkpoint.buffers import SnapshotBuffers

        state = {
            "model": {"w": torch.full((64,), float(step))},
            "optimizer": {"state": {0: {"step": torch.tensor(1.0)}}, "lr": 0.1},
        }
        return write_checkpoint(
            self.volume, self.fence, SnapshotBuffers().capture(state).finish(), self.metadata(step, **changes)
        ).path

    def save_parts(self, step: int) -> Path:
        """The same weights, written by two ranks, of which each has half."""
        import torch

        from disttrain_runtime.checkpoint.buffers import SnapshotBuffers
        from disttrain_runtime.checkpoint.slices import TensorSlice

        draft = self.volume.open_sharded_draft(make_draft_name(step, step, parts=2))
        for part in (0, 1):
            half = TensorSlice(torch.full((32,), float(step)), (32 * part,), (64,))
            snapshot = SnapshotBuffers().capture({f"part_{part}": {"model": {"w": half}}}).finish()
            write_shard(draft, part, snapshot, self.metadata(step), self.fence)
        return commit_sharded(self.volume, self.fence, draft).path


def make_checkpoint_dir(job_dir: Path) -> CheckpointDir:
    """Claimed by incarnation 1."""
    volume, fence = Volume(job_dir), Fence(job_dir, FenceHolder("uid", 1))
    volume.create()
    fence.claim()
    return CheckpointDir(volume, fence)


def state_of(value: float) -> dict[str, Any]:
    """The state of a task whose weights are all the same."""
    import torch

    return {"model": {"w": torch.full((64,), float(value))}}


@contextmanager
def block_commits(job: CheckpointDir) -> Iterator[None]:
    """Somebody holds the lock: a save under way comes as far as its commit, and waits there."""
    with (job.volume.job_dir / LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def wait_for_draft(job: CheckpointDir) -> None:
    """Until a save lacks nothing but its commit."""
    end = time.monotonic() + 60
    while not list(job.volume.checkpoints.glob(".writing-*/manifest.json")):
        assert time.monotonic() < end
        time.sleep(0.005)


def running(pid: int) -> bool:
    """The process exists and is no zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


def kill_a_leader_in_mid_save(job: CheckpointDir) -> None:
    """A rank of its own process commits step 1, and is killed when step 2 lacks nothing but its rename. When this
    returns, its writer is gone, too."""
    heard, say = os.pipe()
    told, tell = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            _lead(job, told, say)
        finally:
            os._exit(1)
    os.read(heard, 1)
    with block_commits(job):
        os.write(tell, b".")
        writer = int(os.read(heard, 20))
        assert running(writer)
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        end = time.monotonic() + 60
        while running(writer):
            assert time.monotonic() < end
            time.sleep(0.001)
    for fd in (heard, say, told, tell):
        os.close(fd)


def _lead(job: CheckpointDir, told: int, say: int) -> None:
    from disttrain_runtime.checkpoint.saver import Saver

    saver = Saver(job.volume, job.fence, keep=2, asynchronous=True, committed=None, rejected=())
    saver.save(state_of(1), job.metadata(1))
    saver.finish()
    os.write(say, b".")
    os.read(told, 1)
    saver.save(state_of(2), job.metadata(2))
    wait_for_draft(job)
    os.write(say, str(saver.writer_pid).encode())
    signal.pause()
