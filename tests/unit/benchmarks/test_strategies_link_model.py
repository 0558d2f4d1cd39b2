"""The step time model for the slow link, checked against hand calculations."""

from __future__ import annotations

import pytest

from benchmarks.strategies.formulas import Sizes
from benchmarks.strategies.link_cases import LINK_CASES, POWER_MESSAGES, RANK, get_link_case
from benchmarks.strategies.link_model import Link, LinkCase, direct, pairs, rings
from disttrain_contract.strategy import StrategyConfig

LINK = Link(megabits=80, delay=0.02)
"""10 MB per second."""
FOUR = Sizes(shapes=((1000, 1000),), ranks=4, batch=96)
"""4 MB of parameters, so each rank sends 6 MB in an all-reduce."""


def seconds(name: str, compute: float = 0.0) -> float:
    return get_link_case(name).seconds(FOUR, LINK, compute)


def test_step_time_sums_compute_transfer_and_latency() -> None:
    assert seconds("bare DDP", compute=0.05) == pytest.approx(0.05 + 0.6 + 6 * 0.02)


def test_overlapped_step_takes_the_longer_part() -> None:
    """One round spans four steps and has 0.6 s of transfer and six hops."""
    assert seconds("asyncRing", compute=0.05) == pytest.approx((0.6 + 0.12) / 4)
    assert seconds("asyncRing", compute=1.0) == 1.0


def test_small_messages_take_one_hop_each() -> None:
    """PowerSGD sends two small messages directly. A ring would need six hops for each."""
    assert seconds("powerSGD") == pytest.approx(3 * 4 * RANK * 2000 / 1e7 + POWER_MESSAGES * 0.02)


def test_hops_of_collectives() -> None:
    assert (rings(2)(4), direct(1)(4), pairs(1, 12)(4)) == (12, 1, 1.5)


def test_less_frequent_synchronization_is_faster() -> None:
    order = ["diLoCo", "gossip", "asyncRing", "modelAveraging", "bare DDP"]
    times = [seconds(name, compute=0.02) for name in order]
    assert times == sorted(times)


def test_case_names_are_unique_and_free_communication_costs_nothing() -> None:
    assert len({case.name for case in LINK_CASES}) == len(LINK_CASES)
    case = LinkCase(name="x", config=StrategyConfig(), bytes=lambda s: 0.0, hops=lambda ranks: 0.0)
    assert case.seconds(FOUR, LINK, 0.5) == 0.5
