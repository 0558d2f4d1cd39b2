"""Runs the planner against simulated faults with a hidden cause."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from support.diagnosis.causes import EFFECTS, Duration, Place, Scenario, draw_scenario
from support.diagnosis.cluster import History
from support.diagnosis.scores import is_unhealed, is_wrong_blame

CAUSES = [(place, effect) for place, effects in EFFECTS.items() for effect in effects]
NAMED = {"power", "ecc", "nan", "segfault", "stuck-device", "node-drops", "infiniband"}
"""The faults of a node that a job on three nodes has the evidence to name."""


def build_scenario(place: Place, effect: str, duration: Duration) -> Scenario:
    """Return a job on three nodes, and a cause that strikes the last worker in every step. Its node has room."""
    drawn = next(each for each in map(draw_scenario, itertools.count()) if (each.place, each.effect) == (place, effect))
    fixed = {"workers": 5, "pods_per_node": 2, "free_nodes": 1, "victim": 4, "probability": 1.0, "duration": duration}
    end = drawn.start + 900 if duration is Duration.TRANSIENT else float("inf")
    return Scenario(**vars(drawn) | fixed | {"end": end})


@pytest.mark.parametrize(("place", "effect"), CAUSES)
def test_permanent_cause_is_healed_and_located(place: Place, effect: str) -> None:
    history = History(scenario := build_scenario(place, effect, Duration.PERMANENT))
    outcome, log = history.run(), "\n".join(history.log)
    assert outcome.has_struck == (place is not Place.NONE)
    assert not is_wrong_blame(outcome) and not is_unhealed(scenario, outcome), log
    assert outcome.avoided or not (scenario.is_node_faulty and effect in NAMED), log


@pytest.mark.parametrize(("place", "effect"), [(Place.SERVICE, "refused"), (Place.LINK, "fabric-drops")])
def test_outage_of_a_quarter_of_an_hour_is_survived(place: Place, effect: str) -> None:
    history = History(build_scenario(place, effect, Duration.TRANSIENT))
    outcome = history.run()
    assert (outcome.state, outcome.avoided) == ("Succeeded", ()), "\n".join(history.log)


def test_outage_that_stays_fails_the_job_after_an_hour() -> None:
    history = History(build_scenario(Place.SERVICE, "refused", Duration.PERMANENT))
    outcome = history.run(wait_limit=7200, max_futile_restarts=float("inf"))
    assert outcome.state == "Failed" and 3600 < outcome.seconds < 5000


@pytest.mark.parametrize("victim", [0, 3])
def test_faulty_link_between_two_nodes_is_left(victim: int) -> None:
    scenario = replace(build_scenario(Place.LINK, "infiniband", Duration.PERMANENT), workers=4, victim=victim)
    outcome = (history := History(scenario)).run()
    assert (outcome.state, outcome.avoided) == ("Succeeded", (outcome.faulty_node,)), "\n".join(history.log)


def test_fault_that_has_followed_the_job_confirms_no_second_node() -> None:
    """In this history, the program makes NaN twice on one node, and later twice on the next."""
    scenario = draw_scenario(128)
    assert (scenario.place, scenario.effect) == (Place.PROGRAM, "nan")
    outcome = History(scenario).run()
    assert (len(outcome.avoided), outcome.still_avoided) == (1, ())
