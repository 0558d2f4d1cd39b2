"""`Evaluations`: the results from which a `Task` derives its best checkpoint and early stopping.

They are training state, and are saved with the model. The job's history cannot serve this purpose, because it rounds
values, is downsampled, and loses records when the volume fails. A step is evaluated after its snapshot and checkpoint
are taken, so a job that restores one of them repeats that evaluation.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

logger = logging.getLogger(__name__)

_KEY = "evaluations"


class Evaluations:
    """The evaluations up to the current step. Every rank has all of them.

    Args:
        metric: The metric that ranks them. Without one, nothing depends on them, and they are not saved.

    Attributes:
        results: The metrics of each evaluated step, ordered by step.
        due_step: The step of the last sync point if an evaluation follows it. A resumed job may have another interval.
    """

    def __init__(self, metric: str | None = None) -> None:
        self._metric = metric
        self.results: dict[int, Mapping[str, float]] = {}
        self.due_step: int | None = None

    def has_result(self, step: int) -> bool:
        """Return whether `step` was evaluated, and the result includes the metric."""
        return step in self.results and (self._metric is None or self._metric in self.results[step])

    def state_dict(self) -> dict[str, Any]:
        """Return the entry of a checkpoint, or nothing if there is no metric."""
        return {_KEY: {"results": dict(self.results), "due_step": self.due_step}} if self._metric is not None else {}

    def load_from(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Load the entry of `state_dict`, and return the rest of the state."""
        if self._metric is not None and _KEY not in state:
            logger.warning(
                "The checkpoint has no evaluations, so the best checkpoint and early stopping ignore earlier steps."
            )
        saved = state.get(_KEY, {})
        self.results = dict(saved.get("results", {}))
        self.due_step = saved.get("due_step")
        return {key: value for key, value in state.items() if key != _KEY}
