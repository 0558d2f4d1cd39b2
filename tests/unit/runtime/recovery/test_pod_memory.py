"""A complete snapshot survives until its successor is complete, whatever happens at any point."""

from __future__ import annotations

import itertools
import os
import random
from dataclasses import replace

import pytest

pytest.importorskip("torch")

from hypothesis import given, settings
from hypothesis import strategies as st

from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK, Label, read_label
from disttrain_runtime.errors import TransferError
from disttrain_runtime.recovery.snapshots import placement
from disttrain_runtime.recovery.snapshots.saved import SavedSnapshot
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.sync.stopper import Stopper
from support.harness.linked_ranks import link_threads
from support.scenarios.snapshot_faults import LARGE, Fault, Job, Layout, draw_schedule, find_lost_snapshot, open_job

pytestmark = pytest.mark.torch

SHARDED = Layout(2, shards=2, own_bytes=LARGE)


@pytest.mark.parametrize(
    ("layout", "lost", "generations"),
    [
        pytest.param(Layout(1, shared_bytes=LARGE), [], 2, id="one rank"),
        pytest.param(Layout(1, 2, shards=2, own_bytes=LARGE), [], 2, id="one pod"),
        pytest.param(Layout(2), [0], 2, id="small"),
        pytest.param(Layout(2, shared_bytes=LARGE), [1], 2, id="replicated"),
        pytest.param(Layout(4, shared_bytes=LARGE), [3], 2, id="replicated in turns", marks=pytest.mark.slow),
        pytest.param(SHARDED, [1], 2, id="sharded"),
        pytest.param(Layout(2, shared_bytes=LARGE, own_bytes=LARGE), [0], 2, id="mixed"),
        pytest.param(Layout(2, shared_bytes=LARGE), [], 1, id="replicated once"),
        pytest.param(SHARDED, [], 1, id="sharded once"),
        pytest.param(Layout(2, shared_bytes=LARGE, own_bytes=LARGE), [], 1, id="mixed once"),
    ],
)
def test_all_ranks_die_at_each_point(layout: Layout, lost: list[int], generations: int) -> None:
    with open_job(layout, generations) as job:
        steps = [2]
        for point in itertools.count(1):
            job.run(1, Fault("kill", point))
            has_ended = job.writes <= point
            job.replace_pods(lost)
            steps.append(job.run())
            if has_ended:
                break
    assert {after - before for before, after in itertools.pairwise(steps)} == {0, 1}


@pytest.mark.parametrize(
    ("layout", "lost", "generations"),
    [
        pytest.param(Layout(2, shared_bytes=LARGE), [1], 2, id="replicated", marks=pytest.mark.slow),
        pytest.param(Layout(4, shared_bytes=LARGE), [0], 2, id="alternate", marks=pytest.mark.slow),
        pytest.param(SHARDED, [1], 2, id="sharded", marks=pytest.mark.slow),
        pytest.param(Layout(2, shared_bytes=LARGE), [], 1, id="alternate once"),
    ],
)
def test_all_ranks_die_at_each_point_in_the_background(layout: Layout, lost: list[int], generations: int) -> None:
    with open_job(replace(layout, overlaps=True), generations) as job:
        job.run(1)
        first_point, gains = job.writes, set()
        for point in itertools.count(first_point):
            before = job.run()
            job.run(2, Fault("kill", point))
            has_ended = job.writes <= point
            job.replace_pods(lost)
            gains.add(job.run() - before)
            if has_ended:
                break
    assert gains - {0} == {1, 2} and job.background_steps


def list_shared_steps(job: Job) -> list[list[int]]:
    return [[x.step for x in map(read_label, files) if x and x.part < 0] for files in job.files]


@pytest.mark.parametrize(
    ("pods", "generations", "lost", "step"), [(2, 1, [1], 4), (4, 2, [3], 5), (4, 2, [0, 1], 5), (4, 2, [2, 3], 4)]
)
def test_pods_take_alternate_snapshots(pods: int, generations: int, lost: list[int], step: int) -> None:
    with open_job(Layout(pods, shared_bytes=LARGE, overlaps=True), generations) as job:
        job.run(3)
        assert list_shared_steps(job) == [[4]] * (pods // 2) + [[5]] * (pods // 2)
        assert max(job.measure_pods()) < 2.2 * LARGE
        job.replace_pods(lost)
        assert job.run() == step


def test_discarded_copy_leaves_the_other_half_alone() -> None:
    with open_job(Layout(4, shared_bytes=LARGE, overlaps=True)) as job:
        job.discarded_steps = [5]
        job.run(3)
        assert list_shared_steps(job) == [[4], [4], [], []]
        job.replace_pods([0])
        assert job.run() == 4


def test_discarded_copy_keeps_the_measured_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    measured, wait = [], Snapshots.wait
    with open_job(replace(SHARDED, overlaps=True)) as job:
        monkeypatch.setattr(
            Snapshots, "wait", lambda own: (wait(own), measured.append(own.schedule.read_transfer_seconds()))
        )
        job.link_seconds, job.discarded_steps = 0.5, [4]
        job.run(2)
    assert min(measured[-2:]) >= job.link_seconds


def test_tensor_that_stops_being_equal_is_not_shared() -> None:
    with open_job(Layout(2, shared_bytes=LARGE, overlaps=True)) as job:
        job.unequal_steps, job.background_steps = range(4, 10), []
        job.run(4)
        assert job.background_steps == [4, 6] and job.complete_step == 6
        assert {x.tensor_bytes for x in map(read_label, job.files[0]) if x and x.part < 0} == {LARGE}


@pytest.mark.parametrize("layout", [SHARDED, Layout(2, shared_bytes=LARGE, own_bytes=LARGE)])
def test_only_generation_of_own_parts_blocks(layout: Layout) -> None:
    with open_job(replace(layout, overlaps=True), 1) as job:
        job.run(3)
    assert not job.background_steps


@settings(max_examples=settings().max_examples // 3)
@given(st.integers(0, 2**32))
def test_complete_snapshot_survives_any_faults(seed: int) -> None:
    schedule = draw_schedule(random.Random(seed))
    assert not find_lost_snapshot(schedule), schedule


@pytest.mark.parametrize(("has_lost_pod", "step"), [(False, 2), (True, 3)])
def test_choice_after_an_interrupted_first_turn(has_lost_pod: bool, step: int) -> None:
    """Only the first pod has the new shared part. A lost pod may have had it too."""
    old, new = (Label(sequence=step, step=step, world_size=4, num_slices=1) for step in (2, 3))
    own = [replace(version, part=part) for version in (old, new) for part in range(4)]
    late = [*own, replace(old, part=-1)]
    labels = [[*own, replace(new, part=-1)], [] if has_lost_pod else own, late, late]
    assert placement.plan_fetch(labels, 1).version.step == step


def test_pod_is_lost_after_a_restart_from_an_incomplete_snapshot() -> None:
    with open_job(SHARDED) as job:
        job.link_seconds = 60
        job.run(1, Fault("kill", seconds=0.5))
        assert job.run(0, Fault("kill", seconds=0.5)) == 3
        job.replace_pods([1])
        job.link_seconds = 0
        assert job.run() == 2


@pytest.mark.parametrize(("volume", "step"), [("fast", 3), ("full", 2), ("frozen", 2)])
@pytest.mark.parametrize("generations", [1, 2])
def test_drain_on_a_slow_link(volume: str, step: int, generations: int) -> None:
    """With one generation, the ranks know from the first snapshots that the link is slow."""
    with open_job(SHARDED, generations, link_seconds=0.7 if generations == 1 else 0) as job:
        job.link_seconds, job.volume = 60, volume
        job.run(1, Fault("drain", point=0, pod=1, seconds=1))
        job.link_seconds = 0
        assert job.run() == step


@pytest.mark.parametrize("is_hanging", [False, True])
def test_drain_skips_checkpoint_while_volume_hangs(monkeypatch: pytest.MonkeyPatch, is_hanging: bool) -> None:
    monkeypatch.setattr("disttrain_runtime.recovery.sync.stopper.is_volume_hanging", lambda: is_hanging)
    with open_job(SHARDED) as job:
        job.volume = "fast"
        job.run(1, Fault("drain", point=0, pod=1, seconds=30))
        assert (job.saved_step is None) == is_hanging


def test_transfer_fails_on_one_rank_during_the_checkpoint_of_a_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_transfer(stopper: Stopper, *_: object) -> None:
        if stopper._group.is_rank_zero and (transfer := stopper._snapshots.schedule._transfer) is not None:
            transfer._error = TransferError("a part arrived damaged")

    monkeypatch.setattr(Stopper, "_write_stop_checkpoint", fail_transfer)
    with open_job(SHARDED) as job:
        job.link_seconds = 60
        job.run(1, Fault("drain", point=0, pod=1, seconds=1))
        job.link_seconds = 0
        assert job.run() == 2


@pytest.mark.parametrize("generations", [1, 2])
def test_drain_on_a_fast_link_needs_no_volume(generations: int) -> None:
    with open_job(SHARDED, generations) as job:
        job.volume = "full"
        job.run(1, Fault("drain", point=0, pod=1, seconds=30))
        assert job.run() == 3


@pytest.mark.parametrize("layout", [Layout(2, 2, shared_bytes=LARGE), SHARDED])
def test_pods_are_lost_in_turn_without_a_new_snapshot(layout: Layout) -> None:
    with open_job(layout) as job:
        for pod in (0, 1, 0):
            job.replace_pods([pod])
            assert job.run() == 2


@pytest.mark.parametrize(("pods", "room", "copies"), [(1, 2, 2), (2, 2, 2), (2, 1, 1), (4, 2, 1)])
def test_copies_of_replicated_state_in_a_pod(pods: int, room: int, copies: int) -> None:
    with open_job(Layout(pods, 2, shared_bytes=LARGE), room) as job:
        assert [round(size / (2 * LARGE), 0) for size in job.measure_pods()] == [copies] * pods
        for files in (job.files[0][:FILES_PER_RANK], job.files[0][FILES_PER_RANK:]):
            assert {x.tensor_bytes for x in map(read_label, files) if x and x.part < 0} == {LARGE}
        assert any("overwrites the previous one" in note for note in job.notes) == (room == 1)


def test_second_generation_keeps_its_pages_through_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("disttrain_runtime.recovery.snapshots.pod.MIN_KEPT_BYTES", LARGE // 2)
    with open_job(Layout(2, shared_bytes=LARGE, own_bytes=LARGE)) as job:
        sizes = job.measure_pods()
        assert (job.run(), job.measure_pods()) == (2, sizes)
        assert (job.run(1), job.run(), job.measure_pods()) == (2, 3, sizes)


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
