"""What is measured of a step beside its evaluation: its loss, the learning rate, and what the strategy says of itself."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from disttrain_runtime.distributed.abort import SENT_BYTES_METRIC, GroupSockets
from disttrain_runtime.strategies.strategy import Strategy

RATE = "lr"
"""The measure that every task has."""


class Measures:
    """One rank's part. What it gives is of all ranks, so all of them ask together."""

    def __init__(self, strategy: Strategy) -> None:
        self._strategy = strategy
        self.loss: tuple[Tensor, float] | None = None
        """Of the last step: this rank's mean, and over how much it was taken. None when another rank made that step."""
        self._own: dict[str, float] = {}
        self._connections: GroupSockets | None = None
        self._sent = 0, 0
        """Steps, and bytes until then."""
        self._wire: dict[str, float] = {}

    def begin(self, connections: GroupSockets) -> None:
        """In a new group, which has these."""
        self._connections, self._sent, self._wire = connections, (0, 0), {}

    def joined(self) -> None:
        """The group has all its connections. Not on a GPU: NCCL makes some when it needs them."""
        if self._connections is not None and self._strategy.group.device.type == "cpu":
            self._connections.settle()

    def of_strategy(self) -> dict[str, float]:
        """Some count since they were asked last: where nothing has happened since then, what they said stands."""
        self._own |= self._strategy.metrics()
        return self._own

    def of_wire(self, step: int) -> dict[str, float]:
        """Bytes of this rank's TCP connections in a step, by the kernel's count, since this was asked last. Nothing in a new group, whose first
        are state; nor of what goes by shared memory or InfiniBand."""
        if self._connections is None:
            return {}
        since, before = self._sent
        if step > since:
            self._sent = step, self._connections.sent()
            more = self._sent[1] - before  # less, when a connection of the program's own has been closed
            self._wire = {SENT_BYTES_METRIC: round(more / (step - since))} if since and more >= 0 else {}
        return self._wire

    def of_step(self) -> tuple[float | None, Mapping[str, float]]:
        """The training loss of the last step, if it may be told, and the rest."""
        rate = self._strategy.learning_rate
        return self._mean_loss(), ({RATE: rate} if rate is not None else {}) | self.of_strategy()

    def _mean_loss(self) -> float | None:
        if not self._strategy.reports_loss:
            return None
        mean, own = self.loss or (0.0, 0)
        loss, counted = self._strategy.group.sum_floats([float(mean) * own, own])
        return loss / counted if counted else None
