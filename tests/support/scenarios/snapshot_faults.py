"""Stops and kills ranks, and loses pods, at any point of a snapshot, a stop or a restart.

The ranks are threads with the real sync points, snapshots, connections and files. A point is any write to a file of the
agents. The checkpoints are a stand-in that takes time, fails or never returns, and keeps only the number of a step.
"""

from __future__ import annotations

import itertools
import math
import os
import random
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch

from disttrain_contract.env import RunConfig
from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK, LABEL_BYTES, read_label
from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.errors import PeerGoneError, PeerStoppedError, TrainingStopped
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.recovery.snapshots import budget, placement, schedule, state_file, taker
from disttrain_runtime.recovery.snapshots.pod import PodMemory
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.sync import points as sync
from disttrain_runtime.recovery.sync.actions import SyncActions
from disttrain_runtime.recovery.sync.points import SyncPoints
from disttrain_runtime.recovery.tracking.records import PackedRecord
from disttrain_runtime.system.memory import MemoryLimit
from disttrain_runtime.system.syscalls import memfd_create
from support.harness.linked_ranks import link_threads, run_ranks

SMALL, LIMIT, LARGE = 4096, 32 * 1024, 1024 * 1024
"""Bytes. `LIMIT` takes the place of `SMALL_PART_BYTES`."""
GRACE_SECONDS = 0.1
SAVE_SECONDS = {"fast": 0.0, "full": 0.0, "slow": 0.7 * GRACE_SECONDS, "frozen": None}


@dataclass(frozen=True)
class Layout:
    pods: int
    processes: int = 1
    shards: int = 1
    shared_bytes: int = SMALL
    own_bytes: int = SMALL
    overlaps: bool = False
    """Whether the snapshots after the first one of a start are copied in the background."""

    def build_state(self, rank: int, step: int) -> dict[str, torch.Tensor]:
        shared = {name: torch.full((self.shared_bytes // 4,), 100.0 * step + rank % self.shards) for name in "ab"}
        return shared | {"own": torch.full((self.own_bytes // 4,), 100.0 * step + rank)}


@dataclass(frozen=True)
class Fault:
    """What ends a group.

    Attributes:
        kind: "kill" ends ranks, and "loss" their pod too. "stop" asks all ranks to stop, and "drain" loses a pod then.
        point: The number of writes before the fault.
        pod: The pod whose ranks are killed first, or None for all. The others get as far as they can.
        seconds: The time from the fault until they are killed.
    """

    kind: str
    point: int = 0
    pod: int | None = None
    seconds: float = 0.0


class Unused(SimpleNamespace):
    """A collaborator whose other attributes are false, and whose other methods do nothing. Faster than a `Mock`."""

    def __getattr__(self, name: str) -> Any:
        return Unused()

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        pass

    def __bool__(self) -> bool:
        return False


class Job:
    """The files of some pods, and the groups that run in them one after another.

    Attributes:
        link_seconds: The time that each part needs from one rank to another.
        volume: A key of `SAVE_SECONDS`.
        complete_step: The latest step of which two pods, or the only one, have had each part at the same time.
        writes: The number of points that the last group has passed.
        first_step: The step at which it chose to start, or infinity if it ended before that.
        background_steps: The steps whose snapshots were started in the background.
        discarded_steps: The steps whose copies in the background fail their review.
        unequal_steps: The steps after which a shared tensor differs between the replicas.
    """

    def __init__(self, layout: Layout, link_seconds: float) -> None:
        self.layout = layout
        self.link_seconds = link_seconds
        self.volume = "full"
        self.files = [self.create_pod() for _ in range(layout.pods)]
        self.incarnation = self.complete_step = self.writes = 0
        self.saved_step: int | None = None
        self.first_step = math.inf
        self.loss = ""
        self.notes: set[str] = set()
        self.background_steps: list[int] = []
        self.discarded_steps: Collection[int] = ()
        self.unequal_steps: Collection[int] = ()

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

    def update_complete_step(self, written: int) -> None:
        """Judge the snapshot of a file from the labels alone, whatever the ranks believe."""
        if (newest := read_label(written)) is None or newest.step <= self.complete_step:
            return
        pods = defaultdict(set)
        for pod, files in enumerate(self.files):
            for label in filter(None, map(read_label, files)):
                if (label.incarnation, label.sequence) == (newest.incarnation, newest.sequence):
                    pods[label.part].add(pod)
        if all(len(pods[part]) >= min(2, len(self.files)) for part in newest.list_all_parts(newest.world_size)):
            self.complete_step = newest.step

    def run(self, steps: int = 0, fault: Fault | None = None) -> int | None:
        """Check and return the restored step, and make more steps with a snapshot after each."""
        self.incarnation += 1
        self.writes, self.first_step = 0, math.inf
        with link_threads(len(self.files) * self.layout.processes, self.layout.processes) as groups:
            restored = _Incarnation(self, groups, fault).run(steps)
        if fault is not None and fault.kind in ("loss", "drain"):
            self.replace_pods([fault.pod])
        return restored


class _Incarnation:
    """The ranks from one start to their end."""

    def __init__(self, job: Job, groups: Sequence[LinkedGroup], fault: Fault | None) -> None:
        self._job = job
        self._groups = groups
        self._fault = fault
        self._memories = [job.open_memory(group.rank) for group in groups]
        self._runtimes = [self._create_runtime(group.rank) for group in groups]
        self._owners = {file.fileno(): rank for rank, memory in enumerate(self._memories) for file in memory._files}
        self._lock = threading.RLock()
        self._killed = threading.Event()
        self._timer = threading.Timer(fault.seconds if fault else 0, self._kill)
        self._deadline = math.inf
        self._restored: set[int | None] = set()
        self._pwrite, self._send_chunks = os.pwrite, state_file.send_chunks

    def run(self, steps: int) -> int | None:
        def run_rank(group: LinkedGroup) -> None:
            with suppress(*(PeerGoneError, PeerStoppedError, TrainingStopped) if self._fault else ()):
                self._train(group, steps)
            group.links.close()

        threads = set(threading.enumerate())
        with patch.object(os, "pwrite", self._write), patch.object(state_file, "send_chunks", self._send):
            self._inject_if_due()
            try:
                run_ranks(self._groups, run_rank)
            finally:
                self._timer.cancel()
                for thread in set(threading.enumerate()) - threads:
                    if thread.name == "state-transfer":
                        thread.join()
        assert len(self._restored) <= 1
        return next(iter(self._restored), None)

    def _is_target(self, rank: int) -> bool:
        return self._fault is not None and self._fault.pod in (None, rank // self._job.layout.processes)

    def _inject_if_due(self) -> None:
        fault = self._fault
        if fault is None or self._job.writes < fault.point or self._deadline < math.inf:
            return
        self._deadline = time.monotonic() + fault.seconds
        for runtime in self._runtimes:
            runtime.stop_requested = fault.kind in ("stop", "drain")
        if fault.seconds:
            self._timer.start()
        else:
            self._kill()

    def _kill(self) -> None:
        with self._lock:
            self._killed.set()
        for group in self._groups:
            if self._is_target(group.rank):
                group.links.close()

    def _write(self, fd: int, data: bytes, offset: int) -> int:
        with self._lock:
            self._inject_if_due()
            self._job.writes += 1
            if self._killed.is_set() and self._is_target(self._owners[fd]):
                raise PeerGoneError("killed")
            written = self._pwrite(fd, data, offset)
            if (offset, written) == (0, LABEL_BYTES):
                self._job.update_complete_step(fd)
            return written

    def _send(self, chunks: Any, group: LinkedGroup, to: int, on_chunk: Callable[[], None]) -> None:
        arrival = time.monotonic() + self._job.link_seconds
        while time.monotonic() < arrival:
            if group.links.is_broken:
                raise PeerGoneError("the group has ended")
            time.sleep(0.005)
        self._send_chunks(chunks, group, to, on_chunk)

    def _create_runtime(self, rank: int) -> Any:
        def read_seconds_left() -> float | None:
            is_leaving = self._is_target(rank) and self._fault.kind == "drain"
            return max(0.0, self._deadline - time.monotonic()) if is_leaving else None

        heartbeat = Heartbeat()
        heartbeat.read_seconds_left = read_seconds_left
        run = RunConfig(entrypoint="task:build", snapshot_every_steps=1)
        config = Unused(run=run, identity=Unused(incarnation=self._job.incarnation, damaged_step=0))
        return Unused(config=config, heartbeat=heartbeat, clock=time.monotonic, stop_requested=False)

    def _train(self, group: LinkedGroup, steps: int) -> None:
        job, layout = self._job, self._job.layout
        runtime, memory = self._runtimes[group.rank], self._memories[group.rank]
        checkpoints = Unused(is_enabled=True, call_name="", call_number=0, settings={})
        checkpoints.committer, checkpoints.steps = Unused(save_seconds=0), Unused(is_saving_best=False)
        checkpoints.writer = Unused()

        def save_checkpoint(_: object, request: Any) -> None:
            if self._killed.wait(SAVE_SECONDS[job.volume]):
                raise PeerGoneError("the grace period has ended")
            group.barrier()
            if job.volume != "full" and group.is_rank_zero:
                job.saved_step = checkpoints.committer.committed_step = request.step

        call = Unused(num_shards=layout.shards, obstacle="", device=torch.device("cpu"))
        record = PackedRecord({"record": {}}, {}, [], lambda: lambda: {"frozen": []})
        own = Snapshots(runtime, group, call, checkpoints, Unused(start_packing=lambda: record), memory)
        own.num_shards = layout.shards
        saver = Unused(write_seconds=0, is_reading=False)
        reviewer = Unused(review=lambda *_: True, is_finite=True, finding_seconds=0, can_defer_check=True)
        reviewer.defer_check = lambda _, step: lambda _: None if step in job.discarded_steps else lambda: None
        status = Unused(add_note=lambda note, *_: job.notes.add(note))
        points = SyncPoints(SyncActions(runtime, group, checkpoints, own, saver, reviewer, status, Unused()))
        point = points.actions.point
        job.loss = memory.loss
        first = own.latest.step if own.latest is not None else job.saved_step
        job.first_step = first or 0
        group.barrier()
        if own.latest is not None:
            state = own.open().read_state()
            expected = layout.build_state(group.rank % own.latest.world_size, first)
            assert all(torch.equal(state.pop(name), value) for name, value in expected.items())
        self._restored.add(first)
        live = layout.build_state(group.rank, 0)
        client = Unused(
            capture=lambda: Unused(position={}, state=live),
            prepare_save=lambda *_: True,
            save_checkpoint=save_checkpoint,
        )
        points.begin(client, first or 0)
        try:
            for _ in range(steps):
                own.finish_copy()  # An optimizer would wait here.
                point.step += 1
                for name, value in layout.build_state(group.rank, point.step).items():
                    live[name].copy_(value + (group.rank if point.step in job.unequal_steps and name == "a" else 0))
                points.run(script_saves=False, is_last=False)
                job.background_steps += [point.step] if own.copy is not None and group.is_rank_zero else []
            own.wait()
        finally:
            own.abandon_copy()


@contextmanager
def open_job(layout: Layout, generations: int = 2, link_seconds: float = 0.0) -> Iterator[Job]:
    """Return a job that has a snapshot of step 2, and the memory for one or two generations."""
    job = Job(layout, link_seconds)
    size = 1000 * LARGE
    limits = [MemoryLimit("pod", size, int(0.87 * size), is_container=True)] if generations == 1 else []
    with ExitStack() as stack:
        stack.callback(lambda: [os.close(fd) for fd in itertools.chain(*job.files)])
        stack.enter_context(patch.object(placement, "SMALL_PART_BYTES", LIMIT))
        stack.enter_context(patch.object(budget, "read_memory_limits", lambda _: limits))
        stack.enter_context(patch.object(Heartbeat, "read_anonymous_peak", lambda _: 1, create=True))
        stack.enter_context(patch.object(taker, "MIN_BACKGROUND_BYTES", 0 if layout.overlaps else math.inf))
        stack.enter_context(patch.object(schedule.SnapshotHistory, "is_blocking_cheaper", False))
        stack.enter_context(patch.object(sync, "FIRST_REVIEWS", (1,)))
        job.run(2)
        yield job


@dataclass(frozen=True)
class Schedule:
    layout: Layout
    link_seconds: float
    volume: str
    faults: Sequence[Fault]
    discarded_steps: Collection[int]


def draw_schedule(rng: random.Random) -> Schedule:
    """Return up to three faults in a row, exactly one of which loses a pod if there are several."""
    pods = rng.choice([1, 2, 2, 2, 3, 3, 4, 4, 5])
    processes = rng.randint(1, min(3, 6 // pods))
    shards = rng.choice([n for n in range(1, 7) if pods * processes % n == 0])
    layout = Layout(pods, processes, shards, *rng.choices([SMALL, 3 * LIMIT], [1, 2], k=2))
    kinds = rng.choices(["kill", "stop"], k=rng.randint(1, 3))
    if pods > 1:
        kinds[rng.randrange(len(kinds))] = rng.choice(["loss", "drain"])
    faults = []
    for kind in kinds:
        pod = rng.randrange(pods) if kind in ("loss", "drain") or rng.random() < 0.5 else None
        seconds = rng.uniform(0.1, 2) * GRACE_SECONDS if kind in ("stop", "drain") else 0.0
        faults.append(Fault(kind, rng.randint(0, rng.choice([2, 12, 24]) * pods * processes), pod, seconds))
    link_seconds, volume = rng.choice([0, 0.3, 1]) * GRACE_SECONDS, rng.choice(list(SAVE_SECONDS))
    layout = replace(layout, overlaps=rng.random() < 0.7)
    return Schedule(layout, link_seconds, volume, faults, rng.sample(range(3, 10), rng.choice([0, 2])))


def find_lost_snapshot(schedule: Schedule) -> str:
    """Run a schedule, and describe the first start from anything older than the last complete snapshot, if any."""
    with open_job(schedule.layout) as job:
        job.link_seconds, job.volume = schedule.link_seconds, schedule.volume
        job.discarded_steps = schedule.discarded_steps
        for fault in (*schedule.faults, None):
            complete_step = job.complete_step
            job.link_seconds *= fault is not None
            job.run(3 if fault else 0, fault)
            if job.first_step < complete_step:
                return f"start {job.incarnation} began at step {job.first_step} instead of {complete_step}"
    return ""
