"""Compares the outcome of a history with its hidden cause."""

from __future__ import annotations

from support.diagnosis.causes import Scenario
from support.diagnosis.cluster import Outcome


def is_wrong_blame(outcome: Outcome) -> bool:
    """Return whether other jobs have avoided a healthy node at any time, even if that was withdrawn later."""
    return any(node != outcome.faulty_node for node in outcome.avoided)


def is_unhealed(scenario: Scenario, outcome: Outcome) -> bool:
    """Return whether a healthy program has failed, is damaged or still waits, although it could have been placed."""
    return scenario.has_healthy_placement and outcome.state != "Succeeded"
