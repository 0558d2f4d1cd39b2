"""New ranks fetch the state that earlier ones have left in the memory of their pods."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.distributed.state_transfer import CHUNK
from disttrain_runtime.recovery.memory.pod import PodMemory
from disttrain_runtime.recovery.memory.shard_buffer import ShardBuffer
from support.harness.gloo_group import run_on_ranks
from support.scenarios.pod_memory import Pod, create_pod, end_in_transfer, keep, load_value, read_after_release

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def create_survivor(label: Label, value: float, processes: int = 1) -> Pod:
    pod = create_pod(processes)
    keep(PodMemory(pod, processes - 1), label, value)
    return pod


def list_steps(pod: Pod) -> list[int]:
    return [label.step for path in pod if (label := ShardBuffer(path).label)]


def test_whole_model_reaches_a_larger_group() -> None:
    """One receiver passes it on, and another has an older step."""
    pods = [create_pod(), create_survivor(Label(6), 1.0), create_survivor(Label(7), 2.0), create_pod(), create_pod()]
    assert run_on_ranks(5, load_value, pods) == [2.0] * 5
    assert list(map(list_steps, pods)) == [[7]] * 5


def test_pod_with_two_ranks_gets_one_copy() -> None:
    pods = [create_pod(2), create_survivor(Label(7), 2.0, processes=2)]
    assert run_on_ranks(4, load_value, pods) == [2.0] * 4
    assert list(map(list_steps, pods)) == [[7], [7]]


@pytest.mark.parametrize(("world_size", "values"), [(2, [1.0, 0.0]), (4, [None, None])])
def test_shards_need_the_same_world_size(world_size: int, values: list[float | None]) -> None:
    """The pods have also changed places."""
    labels = [Label(7, num_shards=2, world_size=world_size, shard=shard) for shard in (1, 0)]
    pods = [create_survivor(label, 1.0 - label.shard) for label in labels]
    assert run_on_ranks(2, load_value, pods) == values
    assert any(map(list_steps, pods)) == (world_size == 2)


def test_nothing_is_loaded_if_a_rank_has_no_files() -> None:
    assert run_on_ranks(2, load_value, [create_survivor(Label(7), 2.0), []]) == [None, None]


def test_interrupted_transfer_leaves_the_source_intact() -> None:
    pods = [create_survivor(Label(7), 2.0), create_pod()]
    run_on_ranks(2, end_in_transfer, pods)
    assert ShardBuffer(pods[1][0]).allocated_bytes >= CHUNK
    assert list(map(list_steps, pods)) == [[7], []]
    assert run_on_ranks(2, load_value, pods) == [2.0, 2.0]


def test_view_outlives_the_files() -> None:
    pod = create_survivor(Label(7), 2.0, processes=2)
    assert run_on_ranks(2, read_after_release, [pod]) == [2.0, 2.0]
    assert not any(ShardBuffer(path).allocated_bytes for path in pod)
