"""The process that writes, killed at every point of a commit."""

from __future__ import annotations

import errno
import socket
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import writer_main, writer_process
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import RejectedError, decode
from disttrain_runtime.checkpoint.opening import open_volume
from disttrain_runtime.checkpoint.save_request import SaveRequest, receive
from disttrain_runtime.checkpoint.sharded import ShardedTarget, make_draft_name
from disttrain_runtime.checkpoint.snapshot import SharedMemory, Snapshot, SnapshotFile
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume
from disttrain_runtime.checkpoint.writer import commit_orphaned_drafts, write_checkpoint
from disttrain_runtime.checkpoint.writer_main import attempt
from disttrain_runtime.checkpoint.writer_process import HelperDiedError, WriterProcess
from support.checkpoints import CheckpointDir
from support.faulty_writer import WriterFault

TEXTS = {1: {"structure.json": b"{}"}, 2: {"structure_0.json": b"{}", "structure_1.json": b"{}"}}
DATA = {1: ("model.safetensors",), 2: ("part_0.safetensors", "part_1.safetensors")}
"""The files of a checkpoint, by the number of its parts."""
FEWEST = 30
"""A commit with its retention has at least that many calls to die at."""
FEWEST_OF_PARTS = 12
"""So has the writing of one part."""


def request_of(job_dir: Path, step: int, incarnation: int) -> SaveRequest:
    """What the leader of that incarnation asks, once it has claimed the volume."""
    volume, fence = Volume(job_dir), Fence(job_dir, FenceHolder("uid", incarnation))
    volume.create()
    fence.claim()
    block = SharedMemory.create(1000)
    block.map[:] = bytes([step]) * 1000
    files = {"structure.json": SnapshotFile(b"{}"), "model.safetensors": SnapshotFile(b"header", block)}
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


def test_a_checkpoint_that_was_spared_makes_room_for_the_next(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody knew the best steps while the volume was silent; now it is full of what it holds too much."""
    for step in (1, 2):
        assert isinstance(attempt(replace(request_of(tmp_path, step, 1), keep=9), sweep=False), Checkpoint)
    with monkeypatch.context() as full:
        full.setattr(writer_main, "write", no_room)
        problem = attempt(request_of(tmp_path, 3, 1), sweep=False)
    assert isinstance(problem, CheckpointProblem) and problem.reason == "DiskFull"
    assert Volume(tmp_path).steps() == (2,)


def no_room(*_: object) -> None:
    raise OSError(errno.ENOSPC, "no room")


def save(job_dir: Path, step: int, incarnation: int) -> Checkpoint | CheckpointProblem | None:
    """By a process of its own; None: it died."""
    return ask(request_of(job_dir, step, incarnation))


def ask(request: SaveRequest) -> Checkpoint | CheckpointProblem | None:
    """The same, of any request."""
    process = WriterProcess()
    try:
        process.ask(request)
        answer = process.answer()
    except HelperDiedError:
        return None
    finally:
        process.close()
    assert isinstance(answer, Checkpoint | CheckpointProblem)
    return answer


def good(volume: Volume) -> list[int]:
    """The steps whose manifest verifies and whose files are what it says, by reading every byte."""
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
def test_a_writer_may_die_at_any_call_of_a_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    """SIGKILL, or the power goes and takes along what was not flushed: contents and renames. Afterwards the old checkpoint is
    there or the new one, whole. The folder of a step is never a torn one, but for one thing: of a folder that was being
    deleted behind the new one, the name may come back. The next incarnation saves as if nothing was."""
    outcomes, came_back = [], set[int]()
    for at in range(1, 200):
        job_dir = tmp_path / f"job-{at}"
        first = request_of(job_dir, 1, incarnation=1)
        write_checkpoint(Volume(job_dir), first.fence, first.snapshot, first.metadata)
        with monkeypatch.context() as patch:
            patch.setattr(writer_process, "PROGRAM", WriterFault(at=at, fault=fault).program())
            through = save(job_dir, 2, incarnation=2) is not None
        volume = Volume(job_dir)
        torn = set(volume.steps()) - set(good(volume))
        assert torn <= ({1} if fault == "power" and 2 in good(volume) else set()), f"torn at call {at}: {torn}"
        came_back |= torn
        outcomes.append(max(good(volume)))
        assert isinstance(attempt(request_of(job_dir, 3, incarnation=3), sweep=True), Checkpoint), f"after call {at}"
        assert [path.name for path in volume.checkpoints.iterdir()] == ["step-00000003"], f"after call {at}"
        if through:
            break
    assert through
    assert outcomes == sorted(outcomes), "first the old one, from the rename on the new one"
    assert set(outcomes) == {1, 2}
    assert len(outcomes) > FEWEST
    assert came_back == ({1} if fault == "power" else set()), "renames are lost in this story"


def part_of(request: SaveRequest, name: str, part: int) -> SaveRequest:
    """What one of two ranks asks for the same step."""
    files = {"structure.json": SnapshotFile(b"{}"), DATA[2][part]: request.snapshot.files["model.safetensors"]}
    return replace(request, sharded=ShardedTarget(name, part), snapshot=Snapshot(files))


@pytest.mark.more
@pytest.mark.parametrize("fault", ["kill", "power"])
@pytest.mark.parametrize("who", ["writes a part", "commits"])
def test_a_writer_may_die_at_any_call_of_a_checkpoint_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, who: str, fault: str
) -> None:
    """Of a part that was not written whole the old checkpoint is left. Once all parts are there nothing is lost, wherever the one
    that commits has died: who takes the volume over finishes it."""
    outcomes = []
    for at in range(1, 200):
        job_dir, name = tmp_path / f"job-{at}", make_draft_name(2, at, num_shards=2)
        first = request_of(job_dir, 1, incarnation=1)
        write_checkpoint(Volume(job_dir), first.fence, first.snapshot, first.metadata)
        request = request_of(job_dir, 2, incarnation=2)
        parts = [part_of(request, name, part) for part in (0, 1)]
        last = (
            parts.pop()
            if who == "writes a part"
            else replace(request, sharded=ShardedTarget(name), snapshot=Snapshot({}))
        )
        for part in parts:
            assert isinstance(attempt(part, sweep=False), Checkpoint)
        with monkeypatch.context() as patch:
            patch.setattr(writer_process, "PROGRAM", WriterFault(at=at, fault=fault).program())
            through = ask(last) is not None
        volume, fence = open_volume(job_dir, FenceHolder("uid", 3))
        commit_orphaned_drafts(volume, fence)
        torn = set(volume.steps()) - set(good(volume))
        assert torn <= ({1} if fault == "power" and 2 in good(volume) else set()), f"torn at call {at}: {torn}"
        outcomes.append(max(good(volume)))
        assert isinstance(attempt(request_of(job_dir, 3, incarnation=4), sweep=True), Checkpoint), f"after call {at}"
        assert [path.name for path in volume.checkpoints.iterdir()] == ["step-00000003"], f"after call {at}"
        if through:
            break
    assert through
    assert outcomes == sorted(outcomes)
    assert set(outcomes) == ({1, 2} if who == "writes a part" else {2})
    assert len(outcomes) > FEWEST_OF_PARTS


@pytest.mark.more
@pytest.mark.parametrize("fault", ["kill", "power", str(errno.EIO)])
def test_a_step_that_is_saved_again_is_never_without_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """A new leader settles the step that the dead one had saved already, and it is the only checkpoint that there is."""
    for at in range(1, 200):
        job_dir = tmp_path / f"job-{at}"
        assert isinstance(attempt(request_of(job_dir, 1, incarnation=1), sweep=True), Checkpoint)
        with monkeypatch.context() as patch:
            patch.setattr(writer_process, "PROGRAM", WriterFault(at=at, fault=fault).program())
            through = isinstance(save(job_dir, 1, incarnation=2), Checkpoint)
        volume, _ = open_volume(job_dir, FenceHolder("uid", 3))
        assert good(volume) == [1], f"after call {at}: {[p.name for p in volume.checkpoints.iterdir()]}"
        assert isinstance(attempt(request_of(job_dir, 1, incarnation=4), sweep=True), Checkpoint), f"after call {at}"
        assert [path.name for path in volume.checkpoints.iterdir()] == ["step-00000001"], f"after call {at}"
        if through and at > FEWEST:
            break
    assert through


def test_an_error_ends_the_save_and_not_the_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    process = WriterProcess()
    with monkeypatch.context() as patch:
        patch.setattr(writer_process, "PROGRAM", WriterFault(at=8, fault=str(errno.EIO)).program())
        process.ask(request_of(tmp_path, 1, incarnation=1))
    pid, problem = process.pid, process.answer()
    assert isinstance(problem, CheckpointProblem)
    assert (problem.step, problem.reason) == (1, "IOError")
    process.ask(request_of(tmp_path, 2, incarnation=2))
    assert isinstance(process.answer(), Checkpoint)
    assert process.pid == pid
    assert good(Volume(tmp_path)) == [2]
    process.close()


def test_a_request_arrives_as_it_was_sent(tmp_path: Path) -> None:
    sent = request_of(tmp_path, 7, incarnation=1)
    ours, theirs = socket.socketpair()
    sender = threading.Thread(target=lambda: (sent.send(ours), ours.close()))
    sender.start()
    got = receive(theirs)
    assert got is not None
    assert receive(theirs) is None, "the rank is gone"
    sender.join()
    theirs.close()
    assert replace(got, snapshot=sent.snapshot) == sent
    assert [(name, *map(bytes, file.parts)) for name, file in got.snapshot.files.items()] == [
        (name, *map(bytes, file.parts)) for name, file in sent.snapshot.files.items()
    ]
