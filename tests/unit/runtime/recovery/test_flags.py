"""Tests the encoding of control flags."""

from disttrain_runtime.recovery.flags import ControlFlags


def test_maximum_combines_flags() -> None:
    rank_zero, stopping = ControlFlags(save=True, copy=True), ControlFlags(stop=3, leave=True)
    combined = list(map(max, rank_zero.to_ints(), stopping.to_ints()))
    assert ControlFlags.from_ints(combined) == ControlFlags(stop=3, save=True, copy=True, leave=True)
