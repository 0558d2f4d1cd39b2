"""Tests which state in the memory of the pods a group continues from, and what each pod keeps."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch

pytest.importorskip("torch")

from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.checkpoint.memory_file import MAX_ATTEMPTS, Label, StateKey
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.recovery.memory.exchange import list_held_ranks
from disttrain_runtime.recovery.memory.pod import FetchPlan, PodMemory, plan_fetch
from disttrain_runtime.recovery.memory.shard_buffer import ShardBuffer
from support.scenarios.pod_memory import Pod, create_pod, keep

pytestmark = pytest.mark.torch

FIRST_SHARD = Label(step=7, num_shards=2, world_size=2)


@st.composite
def groups(draw: st.DrawFn) -> tuple[list[list[Label]], int]:
    """Draw the labels of each rank, and the number of ranks per pod."""
    processes, num_shards, bit = draw(st.integers(1, 3)), draw(st.integers(1, 3)), st.integers(0, 1)
    version = st.builds(Label, step=bit, revision=bit, group=bit, owner=bit, num_shards=st.just(num_shards))
    versions = st.sampled_from(draw(st.lists(version, min_size=1, max_size=3)))
    label = st.builds(replace, versions, shard=st.integers(0, num_shards - 1), attempts=bit, total_bytes=bit)
    size = processes * draw(st.integers(1, 5))
    return draw(st.lists(st.lists(label, max_size=2), min_size=size, max_size=size)), processes


@given(groups())
def test_each_pod_gets_its_missing_shards_once(group: tuple[list[list[Label]], int]) -> None:
    labels, processes = group
    held = {(rank, label.version, label.shard) for rank, own in enumerate(labels) for label in own}
    counts = Counter(version for version, _ in {(version, shard) for _, version, shard in held})
    complete = [version for version, count in counts.items() if count == version.num_shards]
    plan = plan_fetch(labels, processes)
    assert (plan and plan.version) == max(complete, default=None)
    if plan is None:
        return
    num_shards = plan.version.num_shards
    holders = {(rank, shard) for rank, version, shard in held if version == plan.version}
    needed = {(rank // processes, rank % num_shards) for rank in range(len(labels))}
    missing = needed - {(rank // processes, shard) for rank, shard in holders}
    assert sorted((rank // processes, rank % num_shards) for rank in plan.sources) == sorted(missing)
    for dst_rank, src_rank in plan.sources.items():
        assert (src_rank, dst_rank % num_shards) in holders
        holders.add((dst_rank, dst_rank % num_shards))


@given(st.lists(st.booleans(), max_size=40).filter(any), st.integers(0, 300))
def test_senders_double_in_each_round(has_state: list[bool], new_pods: int) -> None:
    labels = [[Label(7)] * has for has in has_state + [False] * new_pods]
    plan = plan_fetch(labels, 1)
    assert plan is not None
    busy_until = {rank: 0 for rank, own in enumerate(labels) if own}
    for dst_rank, src_rank in plan.sources.items():
        busy_until[dst_rank] = busy_until[src_rank] = busy_until[src_rank] + 1
    assert sum(has_state) * 2 ** (max(busy_until.values()) - 1) < len(labels)


@pytest.mark.parametrize("field", ["step", "revision", "group", "owner", "world_size"])
def test_shards_of_different_states_are_not_mixed(field: str) -> None:
    second = replace(FIRST_SHARD, shard=1, attempts=1, tensor_bytes=5, total_bytes=9)
    assert plan_fetch([[FIRST_SHARD], [second]], 1) == FetchPlan(FIRST_SHARD, {})
    assert plan_fetch([[FIRST_SHARD], [replace(second, **{field: 9})]], 1) is None


def test_later_step_wins_over_later_revision() -> None:
    labels = [[Label(6, revision=5, group=3)], [Label(7, group=2)], [Label(7, revision=1, group=1)]]
    assert plan_fetch(labels, 1) == FetchPlan(labels[2][0], {0: 2, 1: 2})


def test_step_without_a_rank_state_is_passed_over() -> None:
    labels = [[Label(8, num_ranks=2)], [Label(7, num_ranks=2)]]
    states = [{StateKey(0, 7, 0): 1, StateKey(0, 8, 0): 1}, {StateKey(0, 7, 1): 1, StateKey(9, 8, 1): 1}]
    transfers = ((1, 0, StateKey(0, 7, 1)), (0, 1, StateKey(0, 7, 0)))
    assert plan_fetch(labels, 1, states) == FetchPlan(labels[1][0], {0: 1}, transfers)
    assert plan_fetch(labels, 1, [states[0], {}]) is None


@given(st.integers(1, 3), st.integers(1, 5), st.integers(1, 12), st.data())
def test_each_rank_gets_the_states_that_it_holds(processes: int, pods: int, old_size: int, data: st.DataObject) -> None:
    """The group may have another size than the one that has left the state."""
    size = processes * pods
    states: list[dict[StateKey, int]] = [{} for _ in range(size)]
    for owner in range(min(size, old_size)):
        for holder in data.draw(st.sets(st.integers(0, size - 1), min_size=1, max_size=3)):
            states[holder][StateKey(0, 7, owner)] = data.draw(st.integers(1, 2))
    plan = plan_fetch([[Label(7, num_ranks=old_size)]] + [[]] * (size - 1), processes, states)
    assert plan is not None
    for src_rank, _, key in plan.state_transfers:
        assert states[src_rank][key] == max(own.get(key, 0) for own in states)
    for rank in range(size):
        needed = {StateKey(0, 7, held % old_size) for held in list_held_ranks(rank, size, processes)}
        received = [key for _, dst_rank, key in plan.state_transfers if dst_rank == rank]
        assert sorted(received) == sorted(needed - states[rank].keys())


def list_values(pod: Pod) -> list[float]:
    return [buffer.read()["model"]["weight"][0].item() for buffer in map(ShardBuffer, pod) if buffer.label]


def test_pod_keeps_one_copy_of_simultaneous_ranks() -> None:
    """Rank 1 arrives while rank 0 is writing."""
    pod = create_pod(2)
    first, second = PodMemory(pod, 0), PodMemory(pod, 1)
    with ThreadPoolExecutor(1) as executor:
        calls = []

        def let_second_rank_try() -> None:
            if not calls:
                calls.append(executor.submit(keep, second, Label(7), 2.0))
                with pytest.raises(TimeoutError):
                    calls[0].result(0.2)

        keep(first, Label(7), 1.0, let_second_rank_try)
        calls[0].result()
    assert list_values(pod) == [1.0]


@pytest.mark.parametrize(
    ("label", "values"),
    [
        (Label(7), [1.0]),
        (Label(6), [1.0, 2.0]),
        (Label(8), [1.0, 2.0]),
        (Label(7, revision=1), [2.0]),
        (Label(6, group=1), [2.0]),
        (Label(7, shard=1), [1.0, 2.0]),
    ],
)
def test_newer_copy_replaces_older_one(label: Label, values: list[float]) -> None:
    pod = create_pod(2)
    first, second = PodMemory(pod, 0), PodMemory(pod, 1)
    keep(first, Label(7), 1.0)
    keep(second, label, 2.0)
    assert list_values(pod) == values
    assert sum(ShardBuffer(path).allocated_bytes > 0 for path in pod) == len(values)


def test_copy_is_given_up_after_max_attempts() -> None:
    pod = create_pod()
    keep(PodMemory(pod, 0), Label(7), 1.0)
    group = SoloGroup(0, 1, torch.device("cpu"))
    has_copy = []
    for _ in range(MAX_ATTEMPTS + 1):
        PodMemory(pod, 0).start_fetch(group)  # A program that does not load the copy makes no attempt.
        memory = PodMemory(pod, 0)
        has_copy.append(memory.start_fetch(group) is not None and bool(memory.load(group, lambda: None)))
    assert has_copy == [True] * MAX_ATTEMPTS + [False]


def test_rejected_copy_is_given_up() -> None:
    pod = create_pod()
    keep(PodMemory(pod, 0), Label(7), 1.0)
    PodMemory(pod, 0, is_rejected=True)
    assert list_values(pod) == []
