"""Tests how evaluations are saved and loaded."""

from __future__ import annotations

import math

import pytest

pytest.importorskip("torch")

from disttrain_runtime.serialization.structure import flatten_state, unflatten_state
from disttrain_runtime.task.loop.evaluations import Evaluations

pytestmark = pytest.mark.torch


def test_results_are_saved_exactly() -> None:
    saved, loaded = Evaluations("f1"), Evaluations("f1")
    saved.results = {5: {"f1": 1 / 3}, 10: {"f1": math.inf}}
    saved.due_step = 15
    assert loaded.load_from(unflatten_state(*flatten_state({"other": 1, **saved.state_dict()}))) == {"other": 1}
    assert (loaded.results, loaded.due_step) == (saved.results, 15)


def test_nothing_is_saved_without_metric() -> None:
    evaluations = Evaluations()
    evaluations.results[5] = {"f1": 0.5}
    assert evaluations.has_result(5) and evaluations.state_dict() == {}


def test_result_without_selected_metric_is_missing() -> None:
    """A finished job is resumed with another metric, by which its last step may be the best."""
    evaluations = Evaluations("f1")
    evaluations.results[5] = {"accuracy": 0.5}
    assert not evaluations.has_result(5)


def test_checkpoint_without_evaluations_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    Evaluations("f1").load_from({})
    assert "The checkpoint has no evaluations" in caplog.text
