"""Tests at which step a sharded model resumes, and which rank sends which shard."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.checkpoint.task.snapshot import Constants, SnapshotBuffers
from disttrain_runtime.distributed.state_transfer import NO_STATE, TransferPlan
from disttrain_runtime.recovery.memory.buddy import (
    RankInventory,
    ShardVersion,
    apply_pending_updates,
    plan_shard_transfer,
    select_layout,
)
from disttrain_runtime.recovery.memory.shard_buffer import PackedShard, ShardBuffer

pytestmark = pytest.mark.torch


def make_inventory(live_step: int, *copies: tuple[int, int], saved_step: int = 0) -> RankInventory:
    return RankInventory(1, saved_step, live_step, frozenset(ShardVersion(*copy) for copy in copies))


NEW = RankInventory(0, 0, NO_STATE, frozenset())


def plan_in_place(inventories: list[RankInventory], num_shards: int) -> TransferPlan | None:
    """Plan a transfer for a group in which every rank keeps its shard index."""
    return plan_shard_transfer([replace(m, shard=rank % num_shards) for rank, m in enumerate(inventories)], num_shards)


def test_no_transfer_when_nothing_is_lost() -> None:
    assert plan_in_place([make_inventory(7), make_inventory(7)], num_shards=2) == TransferPlan(7, {})


def test_replica_sends_missing_shard() -> None:
    assert plan_in_place([make_inventory(7), make_inventory(7), NEW, make_inventory(7)], num_shards=2) == TransferPlan(
        7, {2: 0}
    )


def test_renumbered_ranks_swap_shards() -> None:
    """Rank 0 died and the group lost a replica. Ranks 1 and 2 are now 0 and 1, so they swap shards."""
    assert plan_shard_transfer(
        [replace(make_inventory(7), shard=1), replace(make_inventory(7), shard=0)], num_shards=2
    ) == TransferPlan(7, {0: 1, 1: 0})


def test_buddy_copy_rolls_group_back() -> None:
    """Rank 1 died, and rank 2 has its copies."""
    rank0, rank2 = make_inventory(9, (4, 0), (6, 0), (4, 2), (6, 2)), make_inventory(9, (4, 2), (6, 2), (4, 1), (6, 1))
    assert plan_in_place([rank0, NEW, rank2], num_shards=3) == TransferPlan(6, {1: 2})


def test_incomplete_copy_is_skipped() -> None:
    rank0, rank2 = make_inventory(9, (4, 0), (6, 0), (4, 2), (6, 2)), make_inventory(9, (4, 2), (6, 2), (4, 1))
    assert plan_in_place([rank0, NEW, rank2], num_shards=3) == TransferPlan(4, {1: 2})


def test_unfinished_step_rolls_group_back() -> None:
    """Only rank 0 has a shard of step 8."""
    assert plan_in_place(
        [make_inventory(8, (6, 0), (6, 1)), make_inventory(7, (6, 1), (6, 0))], num_shards=2
    ) == TransferPlan(6, {})


def test_newer_checkpoint_wins_over_copies() -> None:
    assert plan_in_place([make_inventory(9, (4, 0), (4, 1), saved_step=5), NEW], num_shards=2) is None
    assert plan_in_place([make_inventory(9, (5, 0), (5, 1), saved_step=5), NEW], num_shards=2) == TransferPlan(
        5, {1: 0}
    )


def test_lost_shard_gives_no_plan() -> None:
    assert plan_in_place([make_inventory(9, (6, 0)), NEW], num_shards=2) is None
    assert plan_in_place([NEW, NEW], num_shards=2) is None


def test_pending_update_is_applied_if_peer_applied_it() -> None:
    """Rank 0 was interrupted while it waited, and rank 1 was not."""
    before = [replace(make_inventory(7), has_pending_update=True), make_inventory(8), NEW]
    after = apply_pending_updates(before)
    assert [m.live_step for m in after] == [8, 8, NO_STATE] and not after[0].has_pending_update
    assert plan_in_place(before, num_shards=2) is None and plan_in_place(after, num_shards=2) == TransferPlan(8, {2: 0})


def test_stale_standby_does_not_apply_pending_update() -> None:
    """The standby's group failed in step 8, and another group has reached step 30 since."""
    standby = replace(make_inventory(7), has_pending_update=True, last_group=1)
    ahead = replace(make_inventory(30), live_group=2)
    assert apply_pending_updates([ahead, standby]) == [ahead, standby]


def test_recent_standby_applies_pending_update() -> None:
    """A peer applied the update and joined another group, which trained nothing."""
    standby = replace(make_inventory(7), has_pending_update=True, last_group=1)
    peer = replace(make_inventory(8), live_group=1, last_group=2)
    assert [m.live_step for m in apply_pending_updates([peer, standby])] == [8, 8]


def test_shards_of_different_groups_are_not_mixed() -> None:
    """Two groups each computed step 100, and one shard of each is left."""
    old, new = (
        RankInventory(1, 50, 140, frozenset({ShardVersion(100, shard, group)})) for shard, group in ((0, 1), (1, 2))
    )
    assert plan_shard_transfer([old, new], num_shards=2) is None
    assert plan_shard_transfer(
        [old, replace(new, copies=frozenset({ShardVersion(100, 1, 1)}))], num_shards=2
    ) == TransferPlan(100, {}, 1)


def test_stale_layout_is_dropped() -> None:
    older = replace(make_inventory(90, (88, 0)), layout=5)
    result = select_layout([make_inventory(50), replace(make_inventory(50), shard=1), older, NEW], num_shards=2)
    assert [m.live_step for m in result] == [50, 50, NO_STATE, NO_STATE] and not result[2].copies


def test_pending_update_is_dropped_if_no_peer_applied_it() -> None:
    """One rank may have died before it had its gradients."""
    pending = replace(make_inventory(7), has_pending_update=True)
    assert apply_pending_updates([pending, make_inventory(7), NEW]) == [pending, make_inventory(7), NEW]


INVENTORIES = st.builds(
    lambda live_step, shard, copies, saved_step: replace(
        make_inventory(live_step, *copies, saved_step=saved_step), shard=shard
    ),
    st.integers(NO_STATE, 6),
    st.integers(0, 2),
    st.sets(st.tuples(st.integers(0, 6), st.integers(0, 2)), max_size=2),
    st.integers(0, 3),
)


@given(st.lists(INVENTORIES, min_size=3, max_size=6), st.integers(1, 3))
def test_plan_gives_every_rank_its_shard_of_one_step(inventories: list[RankInventory], num_shards: int) -> None:
    result = plan_shard_transfer(inventories, num_shards)
    possible = [
        step
        for step in range(max(m.saved_step for m in inventories), 7)
        if all(any(m.has_version(ShardVersion(step, shard)) for m in inventories) for shard in range(num_shards))
    ]
    assert (result.step if result else None) == (possible[-1] if possible else None)
    for rank, inventory in enumerate(inventories if result else []):
        assert result is not None
        wanted, src_rank = ShardVersion(result.step, rank % num_shards), result.sources.get(rank)
        assert inventory.has_version(wanted) == (src_rank is None)
        assert src_rank is None or inventories[src_rank].has_version(wanted)


@given(INVENTORIES)
def test_inventory_round_trip(inventory: RankInventory) -> None:
    assert RankInventory.from_ints(inventory.to_ints()) == inventory
    assert RankInventory.from_ints(replace(inventory, has_pending_update=True).to_ints()).has_pending_update
    assert len(inventory.to_ints()) == len(NEW.to_ints())


def test_shards_of_different_steps_are_not_mixed() -> None:
    assert (
        plan_shard_transfer([make_inventory(NO_STATE, (4, 0)), make_inventory(NO_STATE, (5, 1)), NEW, NEW], 2) is None
    )


def write_shard(buffer: ShardBuffer, value: float, on_tensor=lambda: None) -> dict:
    tensors = {"w": torch.full((2, 3), value).t(), "empty": torch.ones(0, 3), "step": torch.tensor(value).bfloat16()}
    shard = {"model": tensors, "groups": [{"lr": value}]}
    packed = PackedShard(shard)
    buffer.write(packed, Label(1, tensor_bytes=packed.tensor_bytes, total_bytes=packed.total_bytes), on_tensor)
    return shard


def test_buffer_is_reused_and_released() -> None:
    buffer = ShardBuffer()
    write_shard(buffer, 1.0)
    allocated = buffer.allocated_bytes
    shard = write_shard(buffer, 2.0)
    torch.testing.assert_close(buffer.read(), shard)
    assert buffer.allocated_bytes == allocated
    buffer.release()
    assert (buffer.label, buffer.allocated_bytes) == (None, 0)


def test_writing_to_a_view_does_not_change_the_buffer() -> None:
    buffer = ShardBuffer()
    shard = write_shard(buffer, 1.0)
    buffer.read()["model"]["w"].add_(1)
    torch.testing.assert_close(buffer.read(), shard)


def test_interrupted_copy_is_no_copy() -> None:
    buffer = ShardBuffer()
    write_shard(buffer, 1.0)
    with pytest.raises(ZeroDivisionError):
        write_shard(buffer, 2.0, lambda: 1 / 0)
    assert buffer.label is None


def test_snapshot_allocates_only_what_the_copy_lacks() -> None:
    model = {"a": torch.randn(2, 3).t(), "frozen": torch.randn(5), "half": torch.randn(3).half(), "e": torch.ones(0)}
    packed = PackedShard({"other_key": model})
    buffer = ShardBuffer()
    buffer.write(packed, Label(1, tensor_bytes=packed.tensor_bytes, total_bytes=packed.total_bytes), lambda: None)
    state = {"model": {**model, "b": torch.randn(7)}}
    constants = Constants({"model": {"frozen": model["frozen"]}}, {})
    buffers = SnapshotBuffers()
    contents = []
    allocated = []
    for existing in (None, buffer.share(packed), None):
        files = buffers.capture(state, constants=constants, existing=existing).finish().files
        contents.append({name: b"".join(file.parts) for name, file in files.items()})
        allocated.append(sum(len(file.body.map) for file in files.values() if file.body))
    assert contents[0] == contents[1] == contents[2]
    assert allocated == [78, 28, 78]
