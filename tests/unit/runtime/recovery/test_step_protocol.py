"""Kills ranks at every point of a step, and checks the state from which the next group continues.

The ranks are threads with the real protocol, connections, tracked state and files. A rank waits at the point of its
fault, so that the others can get as far ahead as the protocol lets them. All faults then take effect.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

import pytest

pytest.importorskip("torch")

import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from disttrain_contract import env
from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK, Label, StateKey
from disttrain_runtime.config import from_env
from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.flags import ControlFlags
from disttrain_runtime.recovery.history import StepHistory
from disttrain_runtime.recovery.keep import MAX_OVERLAP_SECONDS, StepProtocol
from disttrain_runtime.recovery.memory.exchange import list_held_ranks
from disttrain_runtime.recovery.memory.pod import PodMemory
from disttrain_runtime.recovery.memory.shard_buffer import PackedShard
from disttrain_runtime.recovery.rank_state import RankState
from disttrain_runtime.recovery.snapshot.records import CheckedState
from disttrain_runtime.recovery.snapshot.tracker import StateRoots
from disttrain_runtime.system.syscalls import memfd_create
from support.harness.linked_ranks import link_threads, run_ranks

pytestmark = pytest.mark.torch

POINTS = (
    "start",
    "before all-reduce",
    "in all-reduce",
    "after all-reduce",
    "between sends",
    "before receive",
    "after receive",
    "in update",
    "after update",
    "sync point",
)
SAFE_STEPS = 2
"""The steps before the first fault. Only later ones start their agreement before the all-reduce."""
FAULTY_STEPS = (3, 4)
QUIET_SECONDS = 0.02
"""The faults take effect when no rank has moved for this long. Any other moment must give a correct result too."""
GROUP_ID = 1
CONFIG = from_env({env.RUN: json.dumps(asdict(env.RunConfig(entrypoint="a:b")))})


class Fault(NamedTuple):
    """Where a rank dies, or where the group is aborted under a rank that survives."""

    step: int
    point: str
    is_fatal: bool = True


@dataclass(frozen=True)
class Scenario:
    pods: int
    processes: int
    faults: Mapping[int, Fault]
    are_steps_short: bool = True
    waits: bool = True
    """Whether a rank waits at the point of its fault."""


class KilledError(Exception):
    pass


def describe(rank: int, step: int) -> bytes:
    """Return what only this rank has in this step. Its unchanged part moves."""
    return f"{rank} {'x' * step} ".encode() + bytes(range(rank, 200))


class Replica:
    """A model whose weight is minus the number of steps, and whose buffer differs between the ranks."""

    def __init__(self, group: LinkedGroup, runtime: RankRuntime) -> None:
        self.model = torch.nn.Module()
        self.model.weight = torch.nn.Parameter(torch.zeros(1))
        self.model.register_buffer("total", torch.zeros(1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.state = CheckedState(group.device, "job", runtime.checks)
        roots = StateRoots(models={"model": self.model}, get_optimizers=lambda: [self.optimizer])
        self.state.track(roots, group.world_size)


class Job:
    """The two groups of a scenario."""

    def __init__(self, scenario: Scenario, files: list[list[str]]) -> None:
        self.scenario = scenario
        self.files = files
        self.size = scenario.pods * scenario.processes
        self.dead = {rank for rank, fault in scenario.faults.items() if fault.is_fatal}
        self.completed = [0] * self.size
        self.barrier = threading.Barrier(self.size)
        self.moves = 0
        self.has_failed = threading.Event()

    def open_memory(self, rank: int) -> PodMemory:
        pod, local_rank = divmod(rank, self.scenario.processes)
        return PodMemory(self.files[pod], local_rank)

    def reach(self, group: LinkedGroup, step: int, point: str) -> None:
        self.moves += 1
        fault = self.scenario.faults.get(group.rank)
        if fault is None or fault[:2] != (step, point):
            return
        moves = None
        while self.scenario.waits and moves != self.moves:
            moves = self.moves
            self.has_failed.wait(QUIET_SECONDS)
        self.has_failed.set()
        group.links.close()
        if fault.is_fatal:
            raise KilledError

    def add_points(self, group: LinkedGroup, steps: StepProtocol) -> None:
        exchange: Any = steps._exchange
        links: Any = group.links
        post, receive = links.post, exchange.receive

        def post_and_stop(*arguments: Any) -> None:
            post(*arguments)
            self.reach(group, steps.step + 1, "between sends")

        def receive_between_stops(step: int) -> None:
            self.reach(group, step, "before receive")
            receive(step)
            self.reach(group, step, "after receive")

        links.post, exchange.receive = post_and_stop, receive_between_stops

    def train(self, group: LinkedGroup) -> None:
        seconds = itertools.count(step=0 if self.scenario.are_steps_short else MAX_OVERLAP_SECONDS)
        runtime = RankRuntime(CONFIG, Heartbeat(), lambda: next(seconds))
        replica = Replica(group, runtime)
        steps = StepProtocol(runtime, group, replica.state, StepHistory({}), lambda _: ControlFlags())
        steps.configure(keeps_snapshots=True)
        self.add_points(group, steps)
        gradients = group.open_channel()
        with suppress(PeerGoneError, KilledError):
            for step in range(1, FAULTY_STEPS[-1] + 1):
                self.run_step(gradients, replica, steps, step)
                if step == SAFE_STEPS:
                    self.barrier.wait(60)
            gradients.barrier()
        group.links.close()
        if group.rank not in self.dead:
            self.leave(group.rank, replica, steps)

    def run_step(self, group: LinkedGroup, replica: Replica, steps: StepProtocol, step: int) -> None:
        self.reach(group, step, "start")
        steps.begin_step()
        replica.model.total += group.rank + 1
        self.reach(group, step, "before all-reduce")
        wait = group.all_reduce_max_async([1])
        self.reach(group, step, "in all-reduce")
        replica.model.weight.grad = torch.tensor(wait(), dtype=torch.float32)
        self.reach(group, step, "after all-reduce")
        steps.before_update(lambda: describe(group.rank, step))
        self.reach(group, step, "in update")
        replica.optimizer.step()
        self.reach(group, step, "after update")
        steps.end_step(step, {"step": step})
        self.completed[group.rank] = step
        self.reach(group, step, "sync point")
        steps.compare_tracked_state()

    def leave(self, rank: int, replica: Replica, steps: StepProtocol) -> None:
        """Do what `MemoryCopies` does for a survivor."""
        point = steps.roll_back()
        assert point is not None
        memory = self.open_memory(rank)
        for (step, _), states in steps.rank_states.items():
            memory.rank_file.states |= {StateKey(GROUP_ID, step, owner): state for owner, state in states.items()}
        memory.write_rank_file()
        checked = replica.state.pack(RankState.decode(steps.rank_states[point.step, 0][rank]), point.revision)
        packed = PackedShard({"weight": replica.model.weight.data, "snapshot": point.snapshot, "checked": checked})
        sizes = {"tensor_bytes": packed.tensor_bytes, "total_bytes": packed.total_bytes}
        label = Label(point.step, group=GROUP_ID, num_ranks=self.size, **sizes)
        assert memory.keep(packed, label, rank, lambda: None) == ""

    def restart(self, group: LinkedGroup) -> int | str:
        """Check this rank's restored state and return its step, or else return why there is none."""
        rank = group.rank
        memory = self.open_memory(rank)
        if (version := memory.start_fetch(group)) is None:
            return memory.loss
        step = version.step
        shard = memory.load(group, lambda: None)
        held = list_held_ranks(rank, self.size, self.scenario.processes)
        states = [RankState.decode(memory.rank_file.states[StateKey(GROUP_ID, step, owner)]) for owner in held]
        assert [state.local for state in states] == [describe(owner, step) for owner in held]
        replica = Replica(group, RankRuntime(CONFIG, Heartbeat()))
        replica.model.weight.data.copy_(shard["weight"])
        replica.state.load(shard["checked"], states[0], is_resized=False, can_refuse=True)
        assert shard["snapshot"] == {"step": step}
        assert (replica.model.weight.item(), replica.model.total.item()) == (-step, step * (rank + 1))
        return step


@contextmanager
def create_files(pods: int, processes: int) -> Iterator[list[list[str]]]:
    files = [[memfd_create("test") for _ in range(FILES_PER_RANK * processes)] for _ in range(pods)]
    try:
        yield [[f"/proc/self/fd/{fd}" for fd in pod] for pod in files]
    finally:
        for fd in itertools.chain(*files):
            os.close(fd)


def check_recovery(scenario: Scenario) -> None:
    with create_files(scenario.pods, scenario.processes) as files:
        job = Job(scenario, files)
        with link_threads(job.size, scenario.processes) as groups:
            run_ranks(groups, job.train)
        with link_threads(job.size, scenario.processes) as groups:
            (outcome,) = set(run_ranks(groups, job.restart))
    survivors = set(range(job.size)) - job.dead
    lost = job.dead - {held for rank in survivors for held in list_held_ranks(rank, job.size, scenario.processes)}
    if not survivors:
        assert outcome == ""
    elif lost:
        assert re.search(rf"because rank {min(lost)} was lost with its buddies", str(outcome))
    else:
        assert isinstance(outcome, int), outcome
        assert outcome in {job.completed[rank] for rank in survivors}
        assert outcome >= max(job.completed) - 1


@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize(("pods", "processes", "dead"), [(4, 1, [3]), (2, 2, [0, 1])], ids=["rank", "pod"])
def test_kill_at_each_point(pods: int, processes: int, dead: list[int], point: str) -> None:
    check_recovery(Scenario(pods, processes, dict.fromkeys(dead, Fault(FAULTY_STEPS[0], point))))


@st.composite
def scenarios(draw: st.DrawFn) -> Scenario:
    processes = draw(st.integers(1, 3))
    pods = draw(st.integers(2 if processes == 1 else 1, 9 // processes))
    ranks = st.integers(0, pods * processes - 1)
    dead = draw(st.sets(ranks, max_size=4))
    for pod in draw(st.sets(st.integers(0, pods - 1), max_size=min(2, pods - 1))):
        dead |= set(range(pod * processes, (pod + 1) * processes))
    step, point = st.sampled_from(FAULTY_STEPS), st.sampled_from(POINTS)
    faults = {rank: Fault(draw(step), draw(point), rank in dead) for rank in sorted(dead | draw(st.sets(ranks)))}
    return Scenario(pods, processes, faults, are_steps_short=draw(st.booleans()), waits=draw(st.booleans()))


@settings(max_examples=settings().max_examples // 2)
@given(scenarios())
def test_any_faults_lose_at_most_the_interrupted_step(scenario: Scenario) -> None:
    check_recovery(scenario)


@given(st.integers(1, 8), st.integers(1, 600), st.data())
def test_buddies_are_in_other_pods(processes: int, pods: int, data: st.DataObject) -> None:
    size = pods * processes
    held = list_held_ranks(data.draw(st.integers(0, size - 1)), size, processes)
    assert len(set(held)) == len(held) == min(3, size)
    assert len({rank // processes for rank in held}) == min(3, pods)
