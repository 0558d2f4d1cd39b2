"""Compares the outcome of a history with its hidden cause."""

from __future__ import annotations

from benchmarks.diagnosis.causes import Duration, Scenario
from benchmarks.diagnosis.cluster import Outcome


def is_wrong_blame(outcome: Outcome) -> bool:
    """Return whether other jobs have avoided a healthy node at any time, even if that was withdrawn later."""
    return any(node != outcome.faulty_node for node in outcome.avoided)


def is_unhealed(scenario: Scenario, outcome: Outcome) -> bool:
    """Return whether a healthy program has failed, is damaged or still waits, although it could have been placed."""
    return scenario.has_healthy_placement and outcome.state != "Succeeded"


def could_be_named(scenario: Scenario, outcome: Outcome) -> bool:
    """Return whether a node has stayed faulty, and the job has noticed that."""
    return scenario.is_node_faulty and scenario.duration is not Duration.TRANSIENT and outcome.has_struck
