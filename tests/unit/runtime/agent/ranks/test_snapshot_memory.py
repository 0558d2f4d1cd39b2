"""Tests when the agent stores and drops a snapshot."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from disttrain_runtime.agent.ranks.snapshot_memory import PeakMonitor, SnapshotEvictor, SnapshotMemory
from disttrain_runtime.checkpoint.fence import LOCK, FenceHolder
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.checkpoint.memory_file import TASK_CALL, Label, write_label
from disttrain_runtime.checkpoint.store import open_volume
from disttrain_runtime.checkpoint.stored_snapshots import SnapshotStore
from disttrain_runtime.system.memory import MemoryCgroup, MemoryMonitor

LIMIT = 1_000_000
LOW_PEAK, HIGH_PEAK = 700_000, 900_000


class Pod:
    """Has a snapshot that takes a tenth of its memory limit."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "limit").write_text(str(LIMIT))
        self.memory = MemoryMonitor(MemoryCgroup(folder / "events", folder / "limit"))
        self.snapshots = SnapshotMemory()
        self.snapshots.reserve(1)
        os.pwrite(self.snapshots.files[0], bytes(LIMIT // 10), mmap.PAGESIZE)
        write_label(self.snapshots.files[0], Label(step=7, call=TASK_CALL, total_bytes=LIMIT // 10))

    def create_evictor(self, storage: str) -> SnapshotEvictor:
        evictor = SnapshotEvictor(self.snapshots, self.memory, drops_at_once=storage == "bucket")
        if storage.endswith("volume"):
            evictor.store = SnapshotStore(self.folder, "job", FenceHolder("uid", 2))
        if storage == "volume":
            open_volume(self.folder, FenceHolder("uid", 1))
        return evictor

    @property
    def place(self) -> str:
        is_stored = any(self.folder.glob("checkpoints/snapshot-*/part+0"))
        return "memory" if self.snapshots.has_snapshot else "volume" if is_stored else "nowhere"


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[Pod]:
    yield (pod := Pod(tmp_path))
    for fd in pod.snapshots.files:
        os.close(fd)


async def prepare_start(evictor: SnapshotEvictor, peak: int) -> None:
    while (eviction := evictor.make_room(peak, was_oom_killed=False)) is not None:
        await eviction


@pytest.mark.parametrize(
    ("storage", "peak", "kills", "places"),
    [
        ("volume", LOW_PEAK, 0, ["memory"]),
        ("volume", HIGH_PEAK, 0, ["volume"]),
        ("volume", LOW_PEAK, 1, ["volume"]),
        ("failing volume", HIGH_PEAK, 0, ["memory"]),
        ("failing volume", HIGH_PEAK, 1, ["nowhere"]),
        ("bucket", LOW_PEAK, 0, ["memory"]),
        ("bucket", HIGH_PEAK, 0, ["nowhere"]),
        ("none", HIGH_PEAK, 0, ["memory", "memory"]),
        ("none", HIGH_PEAK, 1, ["memory", "nowhere"]),
    ],
)
async def test_place_of_snapshot_at_each_start(
    pod: Pod, storage: str, peak: int, kills: int, places: list[str]
) -> None:
    evictor = pod.create_evictor(storage)
    (pod.folder / "events").write_text(f"oom_kill {kills}")
    for place in places:
        await prepare_start(evictor, peak)
        assert pod.place == place


async def test_replaced_generation_is_freed_before_the_snapshot(pod: Pod) -> None:
    os.pwrite(pod.snapshots.files[1], bytes(LIMIT // 5), mmap.PAGESIZE)
    await prepare_start(pod.create_evictor("bucket"), LOW_PEAK)
    assert pod.place == "memory" and pod.snapshots.allocated_bytes < LIMIT // 5


async def test_standby_stores_its_snapshot_before_it_rejoins(pod: Pod) -> None:
    evictor = pod.create_evictor("volume")
    evictor.leave_group()
    await prepare_start(evictor, LOW_PEAK)
    assert pod.place == "volume"


async def test_exit_does_not_wait_for_a_hanging_volume(pod: Pod) -> None:
    evictor = pod.create_evictor("volume")
    with file_lock(pod.folder / LOCK):
        assert not await evictor.save(0.01)
    assert await evictor.save()


async def test_peak_leaves_out_snapshots(pod: Pod) -> None:
    peak = PeakMonitor(pod.memory, lambda: 100, lambda: False)
    for used in (500, 200):
        (pod.folder / "memory.stat").write_text(f"anon {used}\nshmem 100\nfile 999")
        peak.measure()
    assert peak.bytes == 500


@pytest.mark.parametrize("is_late", [True, False])
async def test_late_stop_stores_the_snapshot_and_keeps_it(pod: Pod, is_late: bool) -> None:
    await pod.create_evictor("volume").save_during_stop(0, lambda: is_late)
    assert pod.place == "memory"
    pod.snapshots.clear()
    assert pod.place == ("volume" if is_late else "nowhere")
