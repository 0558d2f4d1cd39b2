"""Collects the values of a single step for the job's history: loss, learning rate and the strategy's metrics."""

from __future__ import annotations

import struct

from torch import Tensor

from disttrain_contract.history import LOSS
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.status import CallStatus
from disttrain_runtime.task.strategies.strategy import Strategy

LEARNING_RATE = "lr"
_ROW = struct.Struct("=2d")
"""A rank's weighted loss, and its weight."""


class StepMetrics:
    """One rank's contribution to the metrics of a step. No other messages may use `channel`."""

    def __init__(self, strategy: Strategy, status: CallStatus, channel: Group) -> None:
        self._strategy = strategy
        self._status = status
        self._channel = channel
        self._strategy_metrics: dict[str, float] = {}
        self._logging = BackgroundTransfer([])

    def collect_strategy_metrics(self) -> dict[str, float]:
        """Return the strategy's metrics. Collective.

        Some of them cover only the time since the last call, so each keeps its value until there is a new one.
        """
        self._strategy_metrics |= self._strategy.metrics()
        return self._strategy_metrics

    def log(self, step: int, loss: Tensor, weight: float) -> None:
        """Add a step to the history once the losses of all ranks have arrived. Collective, without a wait for them.

        Args:
            step: The number of completed steps.
            loss: This rank's mean loss in that step.
            weight: The number of samples or tokens that it averages over.
        """
        rate = self._strategy.learning_rate
        metrics = ({LEARNING_RATE: rate} if rate is not None else {}) | self.collect_strategy_metrics()
        if self._strategy.reports_loss:
            self._status.progress.read_later({LOSS: loss}, lambda read: self._send(step, read[LOSS], weight, metrics))
        else:
            self._status.log_metrics(step, metrics)

    def _send(self, step: int, loss: float, weight: float, metrics: dict[str, float]) -> None:
        wait = self._channel.gather_bytes_async(_ROW.pack(loss * weight, weight))
        previous = self._logging

        def log_mean() -> None:
            previous.finish()
            rows = list(map(_ROW.unpack, wait()))
            total = sum(rank_weight for _, rank_weight in rows)
            mean = {LOSS: sum(weighted_loss for weighted_loss, _ in rows) / total} if total else {}
            self._status.log_metrics(step, mean | metrics)

        self._logging = BackgroundTransfer([log_mean])

    def flush(self) -> None:
        """Wait until the history has all steps so far, which a recovery from here would not repeat. Collective."""
        self._channel.wait_for_device()
        self._status.progress.read_later({}, lambda _: None)  # This also passes on the earlier values.
        self._logging.finish()
