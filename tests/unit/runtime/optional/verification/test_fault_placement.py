"""Tests where `disttrain verify` puts its faults."""

from __future__ import annotations

import pytest

from disttrain_contract.verification import DEFAULT_FAULTS, PlannedFault
from disttrain_runtime.optional.verification.placement import FaultPlacement

FAULTS = (*DEFAULT_FAULTS, PlannedFault.SIGTERM)


def place_faults(limit: int, save_steps: int, epoch_steps: int, *, can_request: bool) -> list[tuple[int, int]]:
    """Return the restored and the last completed step of each fault, in the order of `PlannedFault`."""
    placement = FaultPlacement(limit, list(FAULTS))
    found = {}
    step = saved = 0
    while placement.pending and step < limit:
        fault, earliest = placement.choose_next()
        if not (is_due := placement.is_due(step, saved, is_step_end=False)):
            step += 1
            is_due = placement.is_due(step, saved, is_step_end=True)
        if is_due:
            found[fault] = (saved, step)
            placement.pending.remove(fault)
            placement.last_fault, step = step, saved
            continue
        if step % epoch_steps == 1 < step:
            placement.epochs.add(step)
        if step % save_steps == 0:
            placement.saves.add(step)
        if step in placement.saves or (can_request and saved < earliest <= step):
            saved = step
    return [found[fault] for fault in FAULTS]


@pytest.mark.parametrize(
    ("save_steps", "epoch_steps", "can_request", "expected"),
    [
        (10, 20, True, [(1, 4), (10, 13), (22, 25)]),
        (20, 10, True, [(1, 4), (20, 23), (12, 15)]),
        (99, 99, True, [(1, 4), (34, 37), (34, 38)]),
        (10, 10, False, [(10, 13), (10, 14), (20, 23)]),
        (2, 10, False, [(4, 6), (6, 8), (12, 14)]),
    ],
)
def test_faults_follow_saves_and_epochs(save_steps, epoch_steps, can_request, expected):
    assert place_faults(40, save_steps, epoch_steps, can_request=can_request)[:3] == expected


@pytest.mark.parametrize("can_request", [True, False])
def test_every_kill_repeats_a_step_and_precedes_a_new_one(can_request):
    for limit in range(8, 24):
        for save_steps in range(1, 25):
            *kills, (_, stopped) = place_faults(limit, save_steps, 5, can_request=can_request)
            assert all(saved < step <= stopped < limit for saved, step in kills)
