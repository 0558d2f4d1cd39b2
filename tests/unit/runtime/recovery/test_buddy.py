"""Which step a split model goes on from, who gives which part to whom, and what a copy costs."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.recovery.buddy import Held, Memory, _copied, caught_up, newest, of_one_cut
from disttrain_runtime.recovery.state_transfer import NO_STATE, TransferPlan

pytestmark = pytest.mark.torch


def holds(live: int, *copies: tuple[int, int], saved: int = 0) -> Memory:
    return Memory(1, saved, live, frozenset(Held(*copy) for copy in copies))


NEW = Memory(0, 0, NO_STATE, frozenset())


def agreed(memories: list[Memory], parts: int) -> TransferPlan | None:
    """Of a group in which each rank is what it was."""
    return newest([replace(m, part=rank % parts) for rank, m in enumerate(memories)], parts)


def test_nobody_has_lost_anything() -> None:
    assert agreed([holds(7), holds(7)], parts=2) == TransferPlan(7, {})


def test_a_replica_gives_the_part_that_the_new_rank_lacks() -> None:
    assert agreed([holds(7), holds(7), NEW, holds(7)], parts=2) == TransferPlan(7, {2: 0})


def test_ranks_that_have_moved_up_hold_the_parts_that_they_had() -> None:
    """Rank 0 of two replicas died, and the group is smaller by a replica: ranks 1 and 2 are 0 and 1 now, and change their parts."""
    assert newest([replace(holds(7), part=1), replace(holds(7), part=0)], parts=2) == TransferPlan(7, {0: 1, 1: 0})


def test_a_buddy_gives_its_copy_and_the_others_go_back_to_their_own() -> None:
    """Rank 1 died; rank 2 has its copies."""
    rank0, rank2 = holds(9, (4, 0), (6, 0), (4, 2), (6, 2)), holds(9, (4, 2), (6, 2), (4, 1), (6, 1))
    assert agreed([rank0, NEW, rank2], parts=3) == TransferPlan(6, {1: 2})


def test_a_copy_that_had_not_arrived_is_passed_over() -> None:
    rank0, rank2 = holds(9, (4, 0), (6, 0), (4, 2), (6, 2)), holds(9, (4, 2), (6, 2), (4, 1))
    assert agreed([rank0, NEW, rank2], parts=3) == TransferPlan(4, {1: 2})


def test_a_rank_that_had_not_finished_the_step_goes_back_with_the_others() -> None:
    """No part of step 8 is anywhere but on rank 0."""
    assert agreed([holds(8, (6, 0), (6, 1)), holds(7, (6, 1), (6, 0))], parts=2) == TransferPlan(6, {})


def test_a_checkpoint_that_is_newer_than_the_copies_is_better() -> None:
    assert agreed([holds(9, (4, 0), (4, 1), saved=5), NEW], parts=2) is None
    assert agreed([holds(9, (5, 0), (5, 1), saved=5), NEW], parts=2) == TransferPlan(5, {1: 0})


def test_a_part_that_nobody_has() -> None:
    assert agreed([holds(9, (6, 0)), NEW], parts=2) is None
    assert agreed([NEW, NEW], parts=2) is None


def test_who_had_all_gradients_makes_the_update_that_the_others_have_made() -> None:
    """Rank 0 was broken off while it waited, rank 1 was not; of rank 2's part a replica has updated its own, too."""
    before = [replace(holds(7), ready=True), holds(8), NEW]
    after = caught_up(before)
    assert [m.live for m in after] == [8, 8, NO_STATE] and not after[0].ready
    assert agreed(before, parts=2) is None and agreed(after, parts=2) == TransferPlan(8, {2: 0})


def test_who_was_a_standby_for_a_while_has_nothing_to_do_with_what_others_have_done_meanwhile() -> None:
    """Its group broke in step 8, and another one has come to 30 since."""
    idle = replace(holds(7), ready=True, ready_in=1)
    far = replace(holds(30), reached_in=2)
    assert caught_up([far, idle]) == [far, idle]


def test_who_was_a_standby_for_a_moment_makes_the_step_from_which_all_others_still_have_to_go_on() -> None:
    """One that has made it lives, and is in its next group; nothing was trained there."""
    idle = replace(holds(7), ready=True, ready_in=1)
    there = replace(holds(8), reached_in=1, ready_in=2)
    assert [m.live for m in caught_up([there, idle])] == [8, 8]


def test_parts_of_two_histories_do_not_make_a_whole() -> None:
    """Both groups have copied their step 100: one part is from the one, the other part from the other."""
    old, new = (Memory(1, 50, 140, frozenset({Held(100, part, group)})) for part, group in ((0, 1), (1, 2)))
    assert newest([old, new], parts=2) is None
    assert newest([old, replace(new, copies=frozenset({Held(100, 1, 1)}))], parts=2) == TransferPlan(100, {}, 1)


def test_what_an_older_group_has_cut_in_another_way_is_forgotten_and_not_what_all_others_have() -> None:
    older = replace(holds(90, (88, 0)), layout=5)
    found = of_one_cut([holds(50), replace(holds(50), part=1), older, NEW], parts=2)
    assert [m.live for m in found] == [50, 50, NO_STATE, NO_STATE] and not found[2].copies


def test_where_nobody_has_made_an_update_nobody_makes_it() -> None:
    """One rank died before it had its gradients, perhaps."""
    ready = replace(holds(7), ready=True)
    assert caught_up([ready, holds(7), NEW]) == [ready, holds(7), NEW]


MEMORIES = st.builds(
    lambda live, part, copies, saved: replace(holds(live, *copies, saved=saved), part=part),
    st.integers(NO_STATE, 6),
    st.integers(0, 2),
    st.sets(st.tuples(st.integers(0, 6), st.integers(0, 2)), max_size=5),
    st.integers(0, 3),
)


@given(st.lists(MEMORIES, min_size=3, max_size=6), st.integers(1, 3))
def test_every_rank_ends_up_with_its_part_of_one_step_or_nobody_does(memories: list[Memory], parts: int) -> None:
    found = newest(memories, parts)
    possible = [
        step
        for step in range(max(m.saved for m in memories), 7)
        if all(any(m.holds(Held(step, part)) for m in memories) for part in range(parts))
    ]
    assert (found.step if found else None) == (possible[-1] if possible else None)
    for rank, memory in enumerate(memories if found else []):
        assert found is not None
        wanted, giver = Held(found.step, rank % parts), found.sources.get(rank)
        assert memory.holds(wanted) == (giver is None)
        assert giver is None or memories[giver].holds(wanted)


@given(MEMORIES)
def test_what_a_rank_says_arrives(memory: Memory) -> None:
    assert Memory.read(memory.row()) == memory
    assert Memory.read(replace(memory, ready=True).row()).ready
    assert len(memory.row()) == len(NEW.row())


def test_a_copy_is_made_in_memory_that_is_there() -> None:
    part = {
        "model": {"w": torch.ones(3)},
        "optimizer": {"state": {0: {"step": torch.tensor(4.0)}}, "groups": [{"lr": 0.1}]},
    }
    first = _copied(part, None)
    part["model"]["w"] += 1
    second = _copied(part, first)
    assert first["model"]["w"] is second["model"]["w"] and torch.equal(second["model"]["w"], torch.full((3,), 2.0))
    grown = _copied({"model": {"w": torch.ones(4)}}, second)
    assert torch.equal(grown["model"]["w"], torch.ones(4))
    assert second["optimizer"] == {"state": {0: {"step": torch.tensor(4.0)}}, "groups": [{"lr": 0.1}]}
