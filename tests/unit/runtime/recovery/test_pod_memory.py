"""Kills ranks and pods at every point of a snapshot, and checks the state from which the next group continues.

The ranks are threads with the real writer, connections and files. A point is any write to a file of the agents.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK, Label, read_label
from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.recovery.memory import placement
from disttrain_runtime.recovery.memory.pod import PodMemory
from disttrain_runtime.recovery.memory.snapshots import SavedSnapshot
from disttrain_runtime.recovery.memory.writer import SnapshotWriter
from disttrain_runtime.serialization.packed import FlatState
from disttrain_runtime.system.syscalls import memfd_create
from support.harness.linked_ranks import link_threads, run_ranks

pytestmark = pytest.mark.torch

SMALL, LIMIT, LARGE = 4096, 32 * 1024, 1024 * 1024
"""Bytes. `LIMIT` takes the place of `SMALL_PART_BYTES`."""


@dataclass(frozen=True)
class Layout:
    pods: int
    processes: int = 1
    shards: int = 1
    shared_bytes: int = SMALL
    own_bytes: int = SMALL

    def build_state(self, rank: int, step: int) -> dict[str, torch.Tensor]:
        shared = {name: torch.full((self.shared_bytes // 4,), 100.0 * step + rank % self.shards) for name in "ab"}
        return shared | {"own": torch.full((self.own_bytes // 4,), 100.0 * step + rank)}


class Job:
    """The files of some pods, and the groups that run in them one after another."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.files = [self.create_pod() for _ in range(layout.pods)]
        self.incarnation = 0
        self.loss = ""

    def create_pod(self) -> list[int]:
        return [memfd_create("test") for _ in range(FILES_PER_RANK * self.layout.processes)]

    def replace_pods(self, pods: Collection[int]) -> None:
        for pod in pods:
            old, self.files[pod] = self.files[pod], self.create_pod()
            for fd in old:
                os.close(fd)

    def open_memory(self, rank: int, **options: bool) -> PodMemory:
        pod, local_rank = divmod(rank, self.layout.processes)
        return PodMemory([f"/proc/self/fd/{fd}" for fd in self.files[pod]], local_rank, **options)

    def measure_pods(self) -> list[int]:
        return [sum(os.fstat(fd).st_blocks * 512 for fd in pod) for pod in self.files]

    def run(self, snapshots: int = 0, kill_at: int | None = None, dead: Collection[int] | None = None) -> int | None:
        """Check and return the restored step, and take more snapshots.

        From write number `kill_at` on, the `dead` ranks, or all, write no more. The others get as far as they can.
        """
        size = len(self.files) * self.layout.processes
        self.incarnation += 1
        self.writes = itertools.count()
        self.restored: set[int] = set()
        memories = [self.open_memory(rank) for rank in range(size)]
        owners = {file._fd: rank for rank, memory in enumerate(memories) for file in memory._files}
        pwrite = os.pwrite

        def write_or_die(fd: int, data: bytes, offset: int) -> int:
            if kill_at is not None and next(self.writes) >= kill_at and (dead is None or owners[fd] in dead):
                groups[owners[fd]].links.close()
                raise PeerGoneError("killed")
            return pwrite(fd, data, offset)

        def run_rank(group: LinkedGroup) -> None:
            with suppress(*[PeerGoneError] * (kill_at is not None)):
                self.train(group, memories[group.rank], snapshots)
            group.links.close()
            if (transfer := memories[group.rank]._transfer) is not None:
                transfer.join()

        with link_threads(size, self.layout.processes) as groups, patch.object(os, "pwrite", write_or_die):
            run_ranks(groups, run_rank)
        assert len(self.restored) <= 1
        return next(iter(self.restored), None)

    def train(self, group: LinkedGroup, memory: PodMemory, snapshots: int) -> None:
        layout = self.layout
        memory.start_fetch(group, layout.shards)
        self.loss = memory.loss
        first = 0
        if (version := memory.version) is not None:
            first = version.step
            memory.finish_fetch(group, lambda: None)
            state = SavedSnapshot(memory.open_parts(group.rank), {}.__getitem__).read_state()
            expected = layout.build_state(group.rank % version.world_size, first)
            assert all(torch.equal(state.pop(name), value) for name, value in expected.items())
            self.restored.add(first)
        writer = SnapshotWriter(group, memory, lambda: None)
        label = Label(incarnation=self.incarnation, world_size=group.world_size, num_shards=layout.shards, can_resize=1)
        for step in range(first + 1, first + snapshots + 1):
            state = FlatState({"state": layout.build_state(group.rank, step)})
            writer.write(writer.plan(replace(label, sequence=step, step=step), state, {}))
        memory.wait(lambda: None)
        group.barrier()


@contextmanager
def open_job(layout: Layout) -> Iterator[Job]:
    """Return a job that has a snapshot of step 2."""
    job = Job(layout)
    try:
        with patch.object(placement, "SMALL_PART_BYTES", LIMIT):
            job.run(2)
            yield job
    finally:
        for fd in itertools.chain(*job.files):
            os.close(fd)


@pytest.mark.parametrize(
    ("layout", "lost"),
    [
        (Layout(1, shared_bytes=LARGE), []),
        (Layout(1, 2, shards=2, own_bytes=LARGE), []),
        (Layout(2, shared_bytes=LARGE), []),
        (Layout(2, shards=2, own_bytes=LARGE), []),
        (Layout(2, shared_bytes=LARGE, own_bytes=LARGE), []),
        (Layout(2), [0]),
    ],
    ids=["one rank", "one pod", "replicated", "sharded", "mixed", "lost pod"],
)
def test_all_ranks_die_at_each_point(layout: Layout, lost: list[int]) -> None:
    with open_job(layout) as job:
        steps = [2]
        for point in itertools.count():
            job.run(1, point)
            has_ended = next(job.writes) <= point
            job.replace_pods(lost)
            steps.append(job.run())
            if has_ended:
                break
    assert {after - before for before, after in itertools.pairwise(steps)} == {0, 1}


@st.composite
def layouts(draw: st.DrawFn) -> Layout:
    processes = draw(st.integers(1, 3))
    pods = draw(st.integers(1, 6 // processes))
    shards = draw(st.sampled_from([n for n in range(1, 7) if pods * processes % n == 0]))
    sizes = st.sampled_from([SMALL, 2 * LIMIT])
    return Layout(pods, processes, shards, draw(sizes), draw(sizes))


@settings(max_examples=settings().max_examples // 2)
@given(layouts(), st.data())
def test_any_faults_leave_a_whole_snapshot_or_none(layout: Layout, data: st.DataObject) -> None:
    """Only a pod that is lost while large parts are written may cost it. A fault may also interrupt a fetch."""
    size = layout.pods * layout.processes
    pods = st.sets(st.integers(0, layout.pods - 1), max_size=min(1, layout.pods - 1))
    with open_job(layout) as job:
        job.replace_pods(before := data.draw(pods))
        job.run(2, data.draw(st.integers(0, 30 * size)), data.draw(st.none() | st.sets(st.integers(0, size - 1))))
        job.replace_pods(during := set() if before else data.draw(pods))
        step = job.run()
    may_be_lost = during and max(layout.shared_bytes, layout.own_bytes) > LIMIT
    assert step in (2, 3, 4) or (may_be_lost and step is None)


@pytest.mark.parametrize("layout", [Layout(2, 2, shared_bytes=LARGE), Layout(2, shards=2, own_bytes=LARGE)])
def test_pods_are_lost_in_turn_without_a_new_snapshot(layout: Layout) -> None:
    with open_job(layout) as job:
        for pod in (0, 1, 0):
            job.replace_pods([pod])
            assert job.run() == 2


@pytest.mark.parametrize(("pods", "generations"), [(1, 2), (2, 1)])
def test_pod_holds_replicated_state_once(pods: int, generations: int) -> None:
    with open_job(Layout(pods, 2, shared_bytes=LARGE)) as job:
        assert [round(size / (2 * LARGE), 0) for size in job.measure_pods()] == [generations] * pods
        for files in (job.files[0][:FILES_PER_RANK], job.files[0][FILES_PER_RANK:]):
            assert {x.tensor_bytes for x in map(read_label, files) if x and x.part < 0} == {LARGE}


def test_nothing_is_sent_to_pods_that_have_it() -> None:
    with open_job(Layout(3, 2, shared_bytes=LARGE)) as job:
        labels = [
            list(map(read_label, fds[start:][:FILES_PER_RANK])) for fds in job.files for start in (0, FILES_PER_RANK)
        ]
        plan = placement.plan_fetch([list(filter(None, own)) for own in labels], 2)
    assert (plan.needed, plan.backups) == ([], [])


def test_group_grows_and_shrinks() -> None:
    with open_job(Layout(1, shared_bytes=LARGE)) as job:
        job.files = [job.create_pod(), job.create_pod(), *job.files]
        assert job.run(1) == 2
        for fd in job.files.pop(0):
            os.close(fd)
        assert (job.run(1), job.run()) == (3, 4)
        assert max(job.measure_pods()) < 2.2 * LARGE


def test_rank_that_is_lost_with_its_buddy_is_named() -> None:
    with open_job(Layout(3, shards=3, own_bytes=LARGE)) as job:
        job.replace_pods([1, 2])
        assert job.run() is None
        assert job.measure_pods() == [0, 0, 0]
    assert job.loss == "the snapshot of step 2 was not used, because no remaining pod has the state of rank 1"


def test_rejected_snapshot_is_dropped() -> None:
    with open_job(Layout(1)) as job:
        job.open_memory(0, is_rejected=True)
        assert job.run() is None


def test_equal_tensors_do_not_share_memory() -> None:
    with open_job(Layout(1)) as job, link_threads(1) as (group,):
        memory = job.open_memory(0)
        memory.start_fetch(group)
        state = SavedSnapshot(memory.open_parts(0), {}.__getitem__).read_state()
        state["a"].zero_()
        memory.settle(group, lambda: None)
        memory.clear()
        assert state["b"].eq(200).all(), "a view also outlives its file"
