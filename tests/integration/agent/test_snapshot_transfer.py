"""Tests how real agents save the snapshot of a pod that is replaced."""

from __future__ import annotations

import mmap
import os
import signal
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from disttrain_contract.agent_protocol import AgentState, Assignment, SnapshotTransfer, TransferAction, TransferState
from disttrain_contract.failures import FailureClass
from disttrain_runtime.agent.ranks import snapshot_transfer
from disttrain_runtime.agent.ranks.snapshot_memory import SnapshotMemory
from support.harness.agent_process import AgentProcess, make_assignment, members, python, until
from support.harness.agent_server import Rig
from support.harness.hanging_disk import HangingDisk, dead_mount

UID = "uid-of-a"
OFFER = SnapshotTransfer(action=TransferAction.OFFER, key="3/old", host="127.0.0.1", secret="secret")
WAITING = replace(make_assignment(3), membership=None, group_rank=0)
RANK = """
import mmap, os, pathlib, time
from disttrain_contract import env
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.memory_file import TASK_CALL, Label
if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    time.sleep(1)
    import package_on_the_volume
if os.environ["LOCAL_RANK"] != "0":
    time.sleep(3600)
part, unfinished, *_, history = map(pathlib.Path, os.environ[env.SHARD_FILES].split(os.pathsep))
label = Label(incarnation=1, step=7, call=TASK_CALL, total_bytes=3_000_000)
part.write_bytes(label.encode().ljust(mmap.PAGESIZE, bytes(1)) + b"abc" * 1_000_000)
unfinished.write_bytes(bytes(9000))
history.write_bytes(bytes(2000) + b"losses")
job_dir = pathlib.Path(os.environ["DISTTRAIN_JOB_DIR"])
(job_dir / "checkpoints").mkdir(parents=True, exist_ok=True)
Fence(job_dir, FenceHolder("job-uid", 1)).claim()
print("has a snapshot")
while True:
    (job_dir / "step").write_text("7")
    time.sleep(0.05)
"""


async def start_old_pod(connected_agent: Callable[..., AgentProcess], rig: Rig) -> AgentProcess:
    agent = connected_agent(python(RANK)).start()
    await until(lambda: rig.hub.assign(UID, replace(make_assignment(1), membership=members(1))), seconds=90)
    await until(lambda: "has a snapshot" in agent.output, seconds=90)
    return agent


async def copy_snapshot(rig: Rig, secret: str = OFFER.secret, then: Assignment = WAITING) -> list[bytes]:
    """Return the contents of a successor's files after a copy and one further assignment."""
    rig.hub.assign(UID, replace(WAITING, transfer=OFFER))
    await until(lambda: rig.hub.report_of(UID).report.snapshot_port, seconds=60)
    port = rig.hub.report_of(UID).report.snapshot_port
    request = replace(OFFER, action=TransferAction.COPY, port=port, secret=secret)
    memory = SnapshotMemory()
    successor = snapshot_transfer.SnapshotTransfers(memory, AsyncMock(), lambda: None)
    successor.update(replace(WAITING, group_rank=None, transfer=request), may_ranks_write=False)
    await until(lambda: successor.result.state is not TransferState.RUNNING, seconds=60)
    assert (successor.result.state is TransferState.COMPLETE) == (secret == OFFER.secret)
    successor.update(then, may_ranks_write=False)
    contents = [os.pread(fd, os.fstat(fd).st_size, 0) for fd in memory.files]
    for fd in memory.files:
        os.close(fd)
    return contents


def assert_complete(files: list[bytes]) -> None:
    part, *others, history = files
    assert part[mmap.PAGESIZE :] == b"abc" * 1_000_000
    assert history.endswith(b"losses") and not any(others)


async def test_snapshot_is_copied_and_stored(
    tmp_path: Path, connected_agent: Callable[..., AgentProcess], rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_transfer, "RETRY_SECONDS", 0.0)
    await start_old_pod(connected_agent, rig)
    assert await copy_snapshot(rig, secret="wrong") == []
    assert await copy_snapshot(rig, then=replace(WAITING, group_rank=None)) == [], "a standby drops its copy"
    assert_complete(await copy_snapshot(rig))

    rig.hub.assign(UID, replace(WAITING, transfer=replace(OFFER, action=TransferAction.STORE)))
    await until(lambda: (r := rig.hub.report_of(UID).report.transfer) and r.state is TransferState.COMPLETE, seconds=60)
    assert list(tmp_path.glob("**/snapshot-00000007-*/part+0/state"))
    rig.hub.assign(UID, WAITING)
    await until(lambda: rig.hub.report_of(UID).report.snapshot_port is None)


async def test_waiting_pod_stores_snapshot_when_deleted(
    tmp_path: Path, connected_agent: Callable[..., AgentProcess], rig: Rig
) -> None:
    """A job that finds no room for a lost pod deletes the others, whose ranks have already ended."""
    agent = await start_old_pod(connected_agent, rig)
    rig.hub.assign(UID, WAITING)
    await until(lambda: rig.hub.report_of(UID).report.state is AgentState.IDLE, seconds=60)
    assert not list(tmp_path.glob("**/snapshot-*"))
    agent.signal(signal.SIGTERM)
    await agent.wait_for_exit()
    assert list(tmp_path.glob("**/snapshot-00000007-*/part+0/state"))


async def test_restart_on_dead_mount_keeps_snapshot(
    tmp_path: Path, connected_agent: Callable[..., AgentProcess], rig: Rig
) -> None:
    await start_old_pod(connected_agent, rig)
    with dead_mount(tmp_path / "volume"):
        await until(lambda: rig.hub.report_of(UID).report.failure, seconds=60)
        rig.hub.assign(UID, replace(make_assignment(2), membership=members(2)))
        await until(lambda: (r := rig.hub.report_of(UID).report).incarnation == 2 and r.failure, seconds=60)
        assert rig.hub.report_of(UID).report.failure.failure_class is FailureClass.STORAGE
        assert_complete(await copy_snapshot(rig))


async def test_snapshot_is_copied_while_volume_blocks_rank(
    tmp_path: Path, connected_agent: Callable[..., AgentProcess], rig: Rig
) -> None:
    with HangingDisk(tmp_path / "volume") as disk:
        await start_old_pod(connected_agent, rig)
        with disk.frozen():
            await until(lambda: rig.hub.report_of(UID).report.is_volume_hanging, seconds=60)
            assert_complete(await copy_snapshot(rig))
            assert rig.hub.report_of(UID).report.incarnation == 1, "the old rank still exists"
