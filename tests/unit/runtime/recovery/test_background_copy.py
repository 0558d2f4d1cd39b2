"""A copy in the background becomes a snapshot only if it equals a blocking one."""

from __future__ import annotations

import math
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.failures import FailureClass
from disttrain_runtime.recovery.snapshots import deferred, schedule, snapshots
from disttrain_runtime.recovery.snapshots.background import BackgroundCopy
from disttrain_runtime.recovery.snapshots.schedule import RETRY_SNAPSHOTS
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.tracking.records import CheckedState
from support.cases import slow
from support.scenarios import early_writers
from support.scenarios.early_writers import MOMENTS, WRITERS, Counts, Rank, count_outcomes, open_rank

pytestmark = pytest.mark.torch
CPU = torch.device("cpu")
FIRST_WRITERS = ("update_normally", "perturb_and_restore", "free_storage", "share_and_write", "flip_last_value")


def run_steps(rank: Rank, count: int, before_update=lambda: None) -> list[bool]:
    """Return for each step whether its snapshot was started in the background."""
    modes = []
    for _ in range(count):
        before_update()
        rank.train()
        rank.snapshots.finish_copy()
        rank.snapshots.schedule.costs = schedule.CostMeter()  # Timing must not decide.
        rank.sync()
        modes.append(rank.snapshots.copy is not None)
    return modes


@pytest.mark.parametrize("name", [*FIRST_WRITERS, *slow(*(name for name in WRITERS if name not in FIRST_WRITERS))])
def test_early_writer_tears_no_snapshot(name: str) -> None:
    counts = count_outcomes(WRITERS[name], CPU)
    assert counts.torn == 0
    if WRITERS[name] in (*early_writers.WAITING_WRITERS, *early_writers.HARMLESS_WRITERS):
        assert counts == Counts(kept=len(MOMENTS))
    else:
        assert counts.kept and (counts.discarded or name == "broadcast_buffers")


def test_snapshots_are_torn_without_the_guard() -> None:
    with patch.object(deferred.DeferredState, "rejected", property(lambda _: [], lambda *_: None), create=True):
        assert count_outcomes(WRITERS["flip_inner_value"], CPU).torn


def test_copies_are_discarded_without_the_wait_of_the_optimizer() -> None:
    with patch.object(BackgroundCopy, "_begin_update", lambda *_: None):
        counts = count_outcomes(early_writers.update_normally, CPU)
    assert counts.discarded and not counts.torn


def test_changed_tensor_is_copied_at_once_from_then_on() -> None:
    with open_rank(CPU) as rank:
        assert run_steps(rank, 5, lambda: rank.model.queue.add_(1)) == [True, False, True, True, True]
        rank.snapshots.finish_copy()
        assert rank.snapshots.latest.step == rank.status.verified_step == 6


def test_large_early_changes_make_snapshots_block_for_a_while() -> None:
    with open_rank(CPU) as rank, patch.object(deferred, "MAX_IMMEDIATE_BYTES", 64 * 1024):
        assert run_steps(rank, 4, lambda: rank.model.queue.add_(1)) == [True, False, True, False]
        assert "changes before the optimizer's update" in rank.snapshots.describe().blocking_reason
        assert run_steps(rank, RETRY_SNAPSHOTS + 1) == [False] * (RETRY_SNAPSHOTS - 1) + [True, True]
        assert rank.snapshots.describe().blocking_reason is None


def test_memory_that_moves_is_not_held() -> None:
    def replace_weight() -> None:
        rank.model.embedding.weight.data = rank.model.embedding.weight.data.clone()

    with open_rank(CPU) as rank:
        run_steps(rank, 1, replace_weight)
        rank.gate.advance(0)
        assert id(rank.model.embedding.weight.untyped_storage()) not in {
            id(each.tensor.untyped_storage()) for each in rank.gate.state._guarded.values()
        }


@pytest.mark.parametrize(
    "place",
    [
        (deferred.DeferredState, "_hash"),
        (CheckedState, "_start_checksums"),
        (deferred.DeferredState, "use_own_stream"),
        (StateFile, "start_write"),
        (StateFile, "read_bytes"),
    ],
    ids=lambda place: place[1],
)
def test_snapshots_block_after_an_error(place: tuple[type, str], caplog: pytest.LogCaptureFixture) -> None:
    original, errors = getattr(*place), [OSError("no memory")]

    def fail_once(*args, **kwargs):
        if errors:
            raise errors.pop()
        return original(*args, **kwargs)

    with open_rank(CPU) as rank:
        with patch.object(*place, fail_once):
            run_steps(rank, 1)
            rank.snapshots.finish_copy()
        assert rank.snapshots.latest.step == 1 + (place[1] == "_hash") and "no memory" in caplog.text
        assert not any(run_steps(rank, RETRY_SNAPSHOTS + 2))
        assert "has failed" in rank.snapshots.describe().blocking_reason


@pytest.mark.parametrize("part", ["weight", "momentum", "bias"])
def test_nan_gets_no_snapshot_and_is_found_in_the_next_step(part: str) -> None:
    with open_rank(CPU) as rank:
        rank.train()
        layer = rank.model.embedding
        tensors = {"weight": layer.weight, "momentum": rank.optimizer.state[layer.weight]["momentum_buffer"]}
        tensors.get(part, rank.model.head.bias).data[-1] = math.nan
        rank.sync()
        assert not rank.findings and run_steps(rank, 1) == [False]
        assert [finding.failure_class for finding in rank.findings] == [FailureClass.NON_FINITE]
        assert rank.snapshots.latest.step == rank.status.verified_step == 1


def test_frozen_weight_that_changes_is_copied() -> None:
    with open_rank(CPU) as rank, patch("disttrain_runtime.recovery.tracking.records.MIN_FROZEN_BYTES", 0):
        weight = rank.model.embedding.weight.requires_grad_(False)
        weight.grad = None
        rank.state.record_frozen()
        rank.sync(is_blocking=True)
        assert run_steps(rank, 1) == [True]
        rank.snapshots.finish_copy()
        assert rank.snapshots.open_latest().read_state()["embedding.weight"].data_ptr() == weight.data_ptr()
        weight.data[5, 5] = 7
        assert run_steps(rank, 2) == [True, False]
        weight.data[5, 5] = 8
        assert rank.snapshots.open_latest().read_state()["embedding.weight"][5, 5] == 7


def test_abandoned_copy_is_cancelled() -> None:
    with open_rank(CPU) as rank:
        run_steps(rank, 1)
        copy = rank.snapshots.copy
        rank.gate.advance(2)
        with patch.object(BackgroundCopy, "_wait"):  # The time runs out.
            rank.snapshots.abandon_copy()
        assert copy.finish().record_review is None and rank.snapshots.latest.step == 1


def test_switch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("disttrain_runtime.rank.features.DISABLED", (snapshots.Feature.BACKGROUND_SNAPSHOTS,))
    with open_rank(CPU) as rank:
        assert run_steps(rank, 2) == [False, False]
        assert rank.snapshots.describe().blocking_reason == "background-snapshots is switched off"


@pytest.mark.parametrize(("is_enabled", "saves"), [(True, 0), (False, 1)])
def test_checkpoint_replaces_requested_snapshot_if_snapshots_are_off(is_enabled: bool, saves: int) -> None:
    with (
        patch.object(snapshots.Snapshots, "is_enabled", is_enabled),
        open_rank(CPU) as rank,
        patch.object(rank.points.actions, "save") as save,
    ):
        rank.points.request_save(is_snapshot_enough=True)
        run_steps(rank, 2)
    assert save.call_count == saves
