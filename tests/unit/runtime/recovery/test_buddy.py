"""Which step a split model goes on from, who gives which part to whom, and what a copy costs."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.recovery.buddy import (
    RankInventory,
    ShardVersion,
    _copy_to_cpu,
    apply_pending_updates,
    plan_shard_transfer,
    select_layout,
)
from disttrain_runtime.recovery.state_transfer import NO_STATE, TransferPlan

pytestmark = pytest.mark.torch


def make_inventory(live_step: int, *copies: tuple[int, int], saved_step: int = 0) -> RankInventory:
    return RankInventory(1, saved_step, live_step, frozenset(ShardVersion(*copy) for copy in copies))


NEW = RankInventory(0, 0, NO_STATE, frozenset())


def plan_in_place(inventories: list[RankInventory], num_shards: int) -> TransferPlan | None:
    """Of a group in which each rank is what it was."""
    return plan_shard_transfer([replace(m, shard=rank % num_shards) for rank, m in enumerate(inventories)], num_shards)


def test_nobody_has_lost_anything() -> None:
    assert plan_in_place([make_inventory(7), make_inventory(7)], num_shards=2) == TransferPlan(7, {})


def test_a_replica_gives_the_part_that_the_new_rank_lacks() -> None:
    assert plan_in_place([make_inventory(7), make_inventory(7), NEW, make_inventory(7)], num_shards=2) == TransferPlan(
        7, {2: 0}
    )


def test_ranks_that_have_moved_up_hold_the_parts_that_they_had() -> None:
    """Rank 0 of two replicas died, and the group is smaller by a replica: ranks 1 and 2 are 0 and 1 now, and change their parts."""
    assert plan_shard_transfer(
        [replace(make_inventory(7), shard=1), replace(make_inventory(7), shard=0)], num_shards=2
    ) == TransferPlan(7, {0: 1, 1: 0})


def test_a_buddy_gives_its_copy_and_the_others_go_back_to_their_own() -> None:
    """Rank 1 died; rank 2 has its copies."""
    rank0, rank2 = make_inventory(9, (4, 0), (6, 0), (4, 2), (6, 2)), make_inventory(9, (4, 2), (6, 2), (4, 1), (6, 1))
    assert plan_in_place([rank0, NEW, rank2], num_shards=3) == TransferPlan(6, {1: 2})


def test_a_copy_that_had_not_arrived_is_passed_over() -> None:
    rank0, rank2 = make_inventory(9, (4, 0), (6, 0), (4, 2), (6, 2)), make_inventory(9, (4, 2), (6, 2), (4, 1))
    assert plan_in_place([rank0, NEW, rank2], num_shards=3) == TransferPlan(4, {1: 2})


def test_a_rank_that_had_not_finished_the_step_goes_back_with_the_others() -> None:
    """No part of step 8 is anywhere but on rank 0."""
    assert plan_in_place(
        [make_inventory(8, (6, 0), (6, 1)), make_inventory(7, (6, 1), (6, 0))], num_shards=2
    ) == TransferPlan(6, {})


def test_a_checkpoint_that_is_newer_than_the_copies_is_better() -> None:
    assert plan_in_place([make_inventory(9, (4, 0), (4, 1), saved_step=5), NEW], num_shards=2) is None
    assert plan_in_place([make_inventory(9, (5, 0), (5, 1), saved_step=5), NEW], num_shards=2) == TransferPlan(
        5, {1: 0}
    )


def test_a_part_that_nobody_has() -> None:
    assert plan_in_place([make_inventory(9, (6, 0)), NEW], num_shards=2) is None
    assert plan_in_place([NEW, NEW], num_shards=2) is None


def test_who_had_all_gradients_makes_the_update_that_the_others_have_made() -> None:
    """Rank 0 was broken off while it waited, rank 1 was not; of rank 2's part a replica has updated its own, too."""
    before = [replace(make_inventory(7), has_pending_update=True), make_inventory(8), NEW]
    after = apply_pending_updates(before)
    assert [m.live_step for m in after] == [8, 8, NO_STATE] and not after[0].has_pending_update
    assert plan_in_place(before, num_shards=2) is None and plan_in_place(after, num_shards=2) == TransferPlan(8, {2: 0})


def test_who_was_a_standby_for_a_while_has_nothing_to_do_with_what_others_have_done_meanwhile() -> None:
    """Its group broke in step 8, and another one has come to 30 since."""
    idle = replace(make_inventory(7), has_pending_update=True, last_group=1)
    far = replace(make_inventory(30), live_group=2)
    assert apply_pending_updates([far, idle]) == [far, idle]


def test_who_was_a_standby_for_a_moment_makes_the_step_from_which_all_others_still_have_to_go_on() -> None:
    """One that has made it lives, and is in its next group; nothing was trained there."""
    idle = replace(make_inventory(7), has_pending_update=True, last_group=1)
    there = replace(make_inventory(8), live_group=1, last_group=2)
    assert [m.live_step for m in apply_pending_updates([there, idle])] == [8, 8]


def test_parts_of_two_histories_do_not_make_a_whole() -> None:
    """Both groups have copied their step 100: one part is from the one, the other part from the other."""
    old, new = (
        RankInventory(1, 50, 140, frozenset({ShardVersion(100, shard, group)})) for shard, group in ((0, 1), (1, 2))
    )
    assert plan_shard_transfer([old, new], num_shards=2) is None
    assert plan_shard_transfer(
        [old, replace(new, copies=frozenset({ShardVersion(100, 1, 1)}))], num_shards=2
    ) == TransferPlan(100, {}, 1)


def test_what_an_older_group_has_cut_in_another_way_is_forgotten_and_not_what_all_others_have() -> None:
    older = replace(make_inventory(90, (88, 0)), layout=5)
    found = select_layout([make_inventory(50), replace(make_inventory(50), shard=1), older, NEW], num_shards=2)
    assert [m.live_step for m in found] == [50, 50, NO_STATE, NO_STATE] and not found[2].copies


def test_where_nobody_has_made_an_update_nobody_makes_it() -> None:
    """One rank died before it had its gradients, perhaps."""
    has_pending_update = replace(make_inventory(7), has_pending_update=True)
    assert apply_pending_updates([has_pending_update, make_inventory(7), NEW]) == [
        has_pending_update,
        make_inventory(7),
        NEW,
    ]


INVENTORIES = st.builds(
    lambda live_step, shard, copies, saved_step: replace(
        make_inventory(live_step, *copies, saved_step=saved_step), shard=shard
    ),
    st.integers(NO_STATE, 6),
    st.integers(0, 2),
    st.sets(st.tuples(st.integers(0, 6), st.integers(0, 2)), max_size=5),
    st.integers(0, 3),
)


@given(st.lists(INVENTORIES, min_size=3, max_size=6), st.integers(1, 3))
def test_every_rank_ends_up_with_its_part_of_one_step_or_nobody_does(
    inventories: list[RankInventory], num_shards: int
) -> None:
    found = plan_shard_transfer(inventories, num_shards)
    possible = [
        step
        for step in range(max(m.saved_step for m in inventories), 7)
        if all(any(m.has_version(ShardVersion(step, shard)) for m in inventories) for shard in range(num_shards))
    ]
    assert (found.step if found else None) == (possible[-1] if possible else None)
    for rank, inventory in enumerate(inventories if found else []):
        assert found is not None
        wanted, src_rank = ShardVersion(found.step, rank % num_shards), found.sources.get(rank)
        assert inventory.has_version(wanted) == (src_rank is None)
        assert src_rank is None or inventories[src_rank].has_version(wanted)


@given(INVENTORIES)
def test_what_a_rank_says_arrives(inventory: RankInventory) -> None:
    assert RankInventory.from_ints(inventory.to_ints()) == inventory
    assert RankInventory.from_ints(replace(inventory, has_pending_update=True).to_ints()).has_pending_update
    assert len(inventory.to_ints()) == len(NEW.to_ints())


def test_a_copy_is_made_in_memory_that_is_there() -> None:
    shard = {
        "model": {"w": torch.ones(3)},
        "optimizer": {"state": {0: {"step": torch.tensor(4.0)}}, "groups": [{"lr": 0.1}]},
    }
    first = _copy_to_cpu(shard, None)
    shard["model"]["w"] += 1
    second = _copy_to_cpu(shard, first)
    assert first["model"]["w"] is second["model"]["w"] and torch.equal(second["model"]["w"], torch.full((3,), 2.0))
    grown = _copy_to_cpu({"model": {"w": torch.ones(4)}}, second)
    assert torch.equal(grown["model"]["w"], torch.ones(4))
    assert second["optimizer"] == {"state": {0: {"step": torch.tensor(4.0)}}, "groups": [{"lr": 0.1}]}
