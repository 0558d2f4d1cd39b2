"""Tests for choosing the rank that caused a hang."""

from __future__ import annotations

from disttrain_contract.stall import Phase, Stall, blame_key


def make_stall(phase: Phase, step: int = 40, *, stopped: bool = False, busy: bool = False) -> Stall:
    return Stall(step=step, phase=phase, seconds=2.0, stopped=stopped, busy=busy)


def find_culprit(*stalls: Stall) -> int:
    return min(range(len(stalls)), key=lambda i: blame_key(stalls[i]))


def test_blames_rank_outside_collective() -> None:
    assert find_culprit(make_stall(Phase.BACKWARD), make_stall(Phase.FORWARD), make_stall(Phase.BACKWARD)) == 1


def test_blames_stopped_rank() -> None:
    assert (
        find_culprit(make_stall(Phase.FORWARD), make_stall(Phase.BACKWARD), make_stall(Phase.BACKWARD, stopped=True))
        == 2
    )


def test_blames_busy_rank() -> None:
    assert (
        find_culprit(make_stall(Phase.BACKWARD), make_stall(Phase.BACKWARD), make_stall(Phase.BACKWARD, busy=True)) == 2
    )


def test_blames_rank_stuck_in_optimizer() -> None:
    """The other ranks have finished the step and are waiting for this one."""
    assert find_culprit(make_stall(Phase.COORDINATING, step=41), make_stall(Phase.UPDATING, step=40)) == 1


def test_blames_rank_furthest_behind() -> None:
    assert (
        find_culprit(
            make_stall(Phase.SYNCHRONIZING, step=41),
            make_stall(Phase.COORDINATING, step=41),
            make_stall(Phase.BACKWARD, step=41),
        )
        == 1
    )
    assert find_culprit(make_stall(Phase.COORDINATING, step=41), make_stall(Phase.BACKWARD, step=40)) == 1
