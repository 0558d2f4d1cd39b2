"""Collects what the job's history records about a single step: loss, learning rate and the strategy's metrics."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from disttrain_runtime.strategies.strategy import Strategy

LEARNING_RATE = "lr"


class StepMetrics:
    """One rank's contribution to the metrics of a step."""

    def __init__(self, strategy: Strategy) -> None:
        self._strategy = strategy
        self._last_loss: tuple[int, Tensor | float, float] = (0, 0.0, 0)
        self._strategy_metrics: dict[str, float] = {}

    def set_loss(self, step: int, loss: Tensor, weight: float) -> None:
        """Store this rank's mean loss of `step` and the number of samples or tokens that it averages over."""
        self._last_loss = step, loss, weight

    def collect_strategy_metrics(self) -> dict[str, float]:
        """Return the strategy's metrics. Collective.

        Some of them cover only the time since the last call, so each keeps its value until there is a new one.
        """
        self._strategy_metrics |= self._strategy.metrics()
        return self._strategy_metrics

    def collect(self, step: int) -> tuple[float | None, Mapping[str, float]]:
        """Return the mean loss of `step` over all ranks, if it may be published, and the other metrics. Collective."""
        rate = self._strategy.learning_rate
        loss = self._reduce_loss(step) if self._strategy.reports_loss else None
        return loss, ({LEARNING_RATE: rate} if rate is not None else {}) | self.collect_strategy_metrics()

    def _reduce_loss(self, step: int) -> float | None:
        loss_step, loss, weight = self._last_loss
        # A rank that received this step from a peer has no loss for it.
        contribution = [float(loss) * weight, weight] if loss_step == step else [0.0, 0.0]
        loss_sum, total_weight = self._strategy.group.sum_floats(contribution)
        return loss_sum / total_weight if total_weight else None
