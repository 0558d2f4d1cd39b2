"""What a line of the history says of a step."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

pytest.importorskip("torch")

from disttrain_runtime.metrics.step_metrics import Measures

pytestmark = pytest.mark.torch


def measures(*told: dict[str, float], **strategy: Any) -> Measures:
    """Of a strategy that says this, one after the other."""
    answers = iter(told)
    group = SimpleNamespace(sum_floats=lambda values: values)
    made = {"metrics": lambda: next(answers), "learning_rate": 0.1, "reports_loss": True, "group": group, **strategy}
    return Measures(cast(Any, SimpleNamespace(**made)))


def test_what_was_counted_since_the_last_question_stands_until_there_is_more() -> None:
    """A report may follow a line at the same meeting."""
    asked = measures({"staleness": 1.5}, {}, {"staleness": 2.0})
    assert asked.of_step()[1] == {"lr": 0.1, "staleness": 1.5}
    assert asked.of_strategy() == {"staleness": 1.5}
    assert asked.of_strategy() == {"staleness": 2.0}


def test_what_does_not_exist_is_not_said() -> None:
    assert measures({}, learning_rate=None).of_step() == (None, {}), "nobody has made the step"
    secret = measures({"epsilon": 0.5}, reports_loss=False)
    secret.loss = (cast(Any, 3.0), 4)
    assert secret.of_step() == (None, {"lr": 0.1, "epsilon": 0.5})


def test_bytes_on_the_wire_are_those_of_steps_and_not_of_the_state_before_them() -> None:
    counts = iter([5_000, 5_300, 5_450])
    asked = measures()
    assert asked.of_wire(3) == {}, "alone"
    asked.begin(cast(Any, SimpleNamespace(sent=lambda: next(counts))))
    assert asked.of_wire(3) == {}, "what came before the first report was mostly state"
    assert asked.of_wire(6) == asked.of_wire(6) == {"sentBytesPerStep": 100}
    assert asked.of_wire(7) == {"sentBytesPerStep": 150}
    asked.begin(cast(Any, SimpleNamespace(sent=lambda: 70)))
    assert asked.of_wire(8) == {}
