"""The writer process is killed at every file system call of a commit."""

from __future__ import annotations

import errno
import os
import signal
import socket
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest
from disttrain_runtime.checkpoint.save_request import SaveRequest, receive
from disttrain_runtime.checkpoint.sharded import ShardedTarget, make_draft_name
from disttrain_runtime.checkpoint.snapshot import SharedMemory, Snapshot, SnapshotFile
from disttrain_runtime.checkpoint.writer_main import attempt
from disttrain_runtime.checkpoint.writer_process import WriterProcess

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import writer_main, writer_process
from disttrain_runtime.checkpoint.commit import commit_orphaned_drafts, write_checkpoint
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.helper_process import HelperDiedError
from disttrain_runtime.checkpoint.manifest import RejectedError, decode
from disttrain_runtime.checkpoint.store import open_volume
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume
from support.checkpoints import CheckpointDir
from support.faulty_writer import WriterFault

TEXTS = {1: {"structure.json": b"{}"}, 2: {"structure_0.json": b"{}", "structure_1.json": b"{}"}}
DATA = {1: ("model.safetensors",), 2: ("part_0.safetensors", "part_1.safetensors")}
"""The files of a checkpoint, by shard count."""
MIN_COMMIT_CALLS = 30
"""A commit and its retention make more calls than this."""
MIN_SHARD_CALLS = 12
"""The same for writing one shard."""


def make_request(job_dir: Path, step: int, incarnation: int) -> SaveRequest:
    """Claim the directory for an incarnation and return its request to save `step`."""
    volume, fence = Volume(job_dir), Fence(job_dir, FenceHolder("uid", incarnation))
    volume.create()
    fence.claim()
    memory = SharedMemory.create(1000)
    memory.map[:] = bytes([step]) * 1000
    files = {"structure.json": SnapshotFile(b"{}"), "model.safetensors": SnapshotFile(b"header", memory)}
    return SaveRequest(
        job_dir=job_dir,
        holder=fence.holder,
        claimant=fence.claimant,
        keep=1,
        rejected=(),
        began=time.monotonic(),
        metadata=CheckpointDir(volume, fence).metadata(step),
        snapshot=Snapshot(files),
    )


def test_disk_full_triggers_retention(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Extra checkpoints were kept while the best step was unknown, and now they fill the volume."""
    for step in (1, 2):
        assert isinstance(attempt(replace(make_request(tmp_path, step, 1), keep=9), sweep=False), Checkpoint)
    with monkeypatch.context() as patch:
        patch.setattr(writer_main, "write_checkpoint", raise_disk_full)
        problem = attempt(make_request(tmp_path, 3, 1), sweep=False)
    assert isinstance(problem, CheckpointProblem) and problem.reason == "DiskFull"
    assert Volume(tmp_path).steps() == (2,)


def raise_disk_full(*_: object) -> None:
    raise OSError(errno.ENOSPC, "no room")


def save(job_dir: Path, step: int, incarnation: int) -> Checkpoint | CheckpointProblem | None:
    """Save a step in a new writer process. Return None if the process dies."""
    return run_in_writer(make_request(job_dir, step, incarnation))


def run_in_writer(request: SaveRequest) -> Checkpoint | CheckpointProblem | None:
    """Run a request in a new writer process. Return None if the process dies."""
    process = WriterProcess()
    try:
        process.submit(request)
        result = process.receive_result()
    except HelperDiedError:
        return None
    finally:
        process.close()
    assert isinstance(result, Checkpoint | CheckpointProblem)
    return result


def list_intact_steps(volume: Volume) -> list[int]:
    """Return the steps with a valid manifest, and assert that their files have the expected contents."""
    found = []
    for step in volume.steps():
        try:
            with CheckpointReader(volume.path(step)) as folder:
                manifest, _ = decode(folder.read("manifest.json"))
                contents = {e.name: folder.read(e.name, size=e.bytes) for e in manifest.files}
        except RejectedError:
            continue
        assert contents in (
            {**TEXTS[parts], **dict.fromkeys(DATA[parts], b"header" + bytes([step]) * 1000)} for parts in (1, 2)
        )
        found.append(step)
    return found


@pytest.mark.matrix
@pytest.mark.parametrize("fault", ["kill", "power"])
def test_commit_survives_death_at_any_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    """After SIGKILL or a power failure, either the old or the new checkpoint is intact.

    The only damaged step directory that may appear is an old one whose deletion the power failure partly undid. The
    next incarnation saves normally.
    """
    outcomes, reappeared = [], set[int]()
    for at in range(1, 200):
        job_dir = tmp_path / f"job-{at}"
        first = make_request(job_dir, 1, incarnation=1)
        write_checkpoint(Volume(job_dir), first.fence, first.snapshot, first.metadata)
        with monkeypatch.context() as patch:
            patch.setattr(writer_process, "PROGRAM", WriterFault(at=at, fault=fault).program())
            completed = save(job_dir, 2, incarnation=2) is not None
        volume = Volume(job_dir)
        torn = set(volume.steps()) - set(list_intact_steps(volume))
        assert torn <= ({1} if fault == "power" and 2 in list_intact_steps(volume) else set()), (
            f"torn at call {at}: {torn}"
        )
        reappeared |= torn
        outcomes.append(max(list_intact_steps(volume)))
        assert isinstance(attempt(make_request(job_dir, 3, incarnation=3), sweep=True), Checkpoint), f"after call {at}"
        assert [path.name for path in volume.checkpoints.iterdir()] == ["step-00000003"], f"after call {at}"
        if completed:
            break
    assert completed
    assert outcomes == sorted(outcomes), "once the new checkpoint appears, it stays"
    assert set(outcomes) == {1, 2}
    assert len(outcomes) > MIN_COMMIT_CALLS
    assert reappeared == ({1} if fault == "power" else set()), "a power failure undoes unsynced renames"


def make_shard_request(request: SaveRequest, name: str, shard: int) -> SaveRequest:
    """Return the request of one of two ranks for the same step."""
    files = {"structure.json": SnapshotFile(b"{}"), DATA[2][shard]: request.snapshot.files["model.safetensors"]}
    return replace(request, sharded=ShardedTarget(name, shard), snapshot=Snapshot(files))


@pytest.mark.more
@pytest.mark.parametrize("fault", ["kill", "power"])
@pytest.mark.parametrize("role", ["writes a shard", "commits"])
def test_sharded_commit_survives_death_at_any_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str, fault: str
) -> None:
    """An incomplete shard leaves the old checkpoint. Once all shards exist, the next holder can commit them."""
    outcomes = []
    for at in range(1, 200):
        job_dir, name = tmp_path / f"job-{at}", make_draft_name(2, at, num_shards=2)
        first = make_request(job_dir, 1, incarnation=1)
        write_checkpoint(Volume(job_dir), first.fence, first.snapshot, first.metadata)
        request = make_request(job_dir, 2, incarnation=2)
        parts = [make_shard_request(request, name, shard) for shard in (0, 1)]
        last = (
            parts.pop()
            if role == "writes a shard"
            else replace(request, sharded=ShardedTarget(name), snapshot=Snapshot({}))
        )
        for shard in parts:
            assert isinstance(attempt(shard, sweep=False), Checkpoint)
        with monkeypatch.context() as patch:
            patch.setattr(writer_process, "PROGRAM", WriterFault(at=at, fault=fault).program())
            completed = run_in_writer(last) is not None
        volume, fence = open_volume(job_dir, FenceHolder("uid", 3))
        commit_orphaned_drafts(volume, fence)
        torn = set(volume.steps()) - set(list_intact_steps(volume))
        assert torn <= ({1} if fault == "power" and 2 in list_intact_steps(volume) else set()), (
            f"torn at call {at}: {torn}"
        )
        outcomes.append(max(list_intact_steps(volume)))
        assert isinstance(attempt(make_request(job_dir, 3, incarnation=4), sweep=True), Checkpoint), f"after call {at}"
        assert [path.name for path in volume.checkpoints.iterdir()] == ["step-00000003"], f"after call {at}"
        if completed:
            break
    assert completed
    assert outcomes == sorted(outcomes)
    assert set(outcomes) == ({1, 2} if role == "writes a shard" else {2})
    assert len(outcomes) > MIN_SHARD_CALLS


@pytest.mark.more
@pytest.mark.parametrize("fault", ["kill", "power", str(errno.EIO)])
def test_saving_same_step_again_never_loses_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    """A new rank 0 saves the step that its predecessor had already saved, and no other checkpoint exists."""
    for at in range(1, 200):
        job_dir = tmp_path / f"job-{at}"
        assert isinstance(attempt(make_request(job_dir, 1, incarnation=1), sweep=True), Checkpoint)
        with monkeypatch.context() as patch:
            patch.setattr(writer_process, "PROGRAM", WriterFault(at=at, fault=fault).program())
            completed = isinstance(save(job_dir, 1, incarnation=2), Checkpoint)
        volume, _ = open_volume(job_dir, FenceHolder("uid", 3))
        assert list_intact_steps(volume) == [1], f"after call {at}: {[p.name for p in volume.checkpoints.iterdir()]}"
        assert isinstance(attempt(make_request(job_dir, 1, incarnation=4), sweep=True), Checkpoint), f"after call {at}"
        assert [path.name for path in volume.checkpoints.iterdir()] == ["step-00000001"], f"after call {at}"
        if completed and at > MIN_COMMIT_CALLS:
            break
    assert completed


def test_io_error_does_not_end_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    process = WriterProcess()
    with monkeypatch.context() as patch:
        patch.setattr(writer_process, "PROGRAM", WriterFault(at=8, fault=str(errno.EIO)).program())
        process.submit(make_request(tmp_path, 1, incarnation=1))
    pid, problem = process.pid, process.receive_result()
    assert isinstance(problem, CheckpointProblem)
    assert (problem.step, problem.reason) == (1, "IOError")
    process.submit(make_request(tmp_path, 2, incarnation=2))
    assert isinstance(process.receive_result(), Checkpoint)
    assert process.pid == pid
    assert list_intact_steps(Volume(tmp_path)) == [2]
    process.close()


def test_sigterm_during_startup_is_ignored(tmp_path: Path) -> None:
    request, process = make_request(tmp_path, 1, incarnation=1), WriterProcess()
    try:
        process.start()
        assert process.pid is not None
        os.kill(process.pid, signal.SIGTERM)
        process.submit(request)
        assert isinstance(process.receive_result(), Checkpoint)
    finally:
        process.close()
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, []), "the rank still receives it"


def test_request_round_trip(tmp_path: Path) -> None:
    sent = make_request(tmp_path, 7, incarnation=1)
    sending, receiving = socket.socketpair()
    sender = threading.Thread(target=lambda: (sent.send(sending), sending.close()))
    sender.start()
    received = receive(receiving)
    assert received is not None
    assert receive(receiving) is None, "the sender has closed the connection"
    sender.join()
    receiving.close()
    assert replace(received, snapshot=sent.snapshot) == sent
    assert [(name, *map(bytes, file.parts)) for name, file in received.snapshot.files.items()] == [
        (name, *map(bytes, file.parts)) for name, file in sent.snapshot.files.items()
    ]
