"""`OutcomeRecorder`: the losses and the learning rates of each step, which arrive when the device has computed them."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

import torch
from torch import Tensor

from disttrain_contract.losses import Precision, StepOutcome
from disttrain_runtime.recovery.dtensors import get_local_tensor
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.torch_compat.autograd import has_reduced_precision, is_backward_running, is_capturing_graph

MAX_LOSSES = 40
"""Of a step with more backward passes, the earlier losses are added up."""
MAX_RATES = 16
_INSPECTED_STEPS = 2
"""In how many steps of a process the graph of each loss is searched for types with reduced precision."""


@dataclass(frozen=True, slots=True)
class _UnreadStep:
    step: int
    losses: Sequence[float | Tensor]
    rates: Sequence[float | Tensor]
    precision: Precision
    copy: HostCopy

    def read(self) -> StepOutcome:
        copies = iter(self.copy.read())
        losses, rates = (
            [float(next(copies) if isinstance(value, Tensor) else value) for value in values]
            for values in (self.losses, self.rates)
        )
        if len(losses) > MAX_LOSSES:
            losses[: 1 - MAX_LOSSES] = [sum(losses[: 1 - MAX_LOSSES])]
        return StepOutcome(self.step, tuple(losses), tuple(rates), self.precision)


class OutcomeRecorder:
    """Records the backward passes of the thread that has created it. Pass `add_losses` to `add_backward_listener`."""

    def __init__(self) -> None:
        self._thread = (os.getpid(), threading.get_ident())
        self._losses: list[float | Tensor] = []
        self._unread: deque[_UnreadStep] = deque()
        self._num_steps = 0
        self._is_reduced = False

    def add_losses(self, tensors: object) -> None:
        """Record the scalars among the tensors from which a backward pass starts."""
        if self._thread != (os.getpid(), threading.get_ident()) or is_backward_running() or is_capturing_graph():
            return
        for tensor in tensors if isinstance(tensors, list | tuple) else [tensors]:
            with suppress(Exception):  # A tensor may have no values, as when it is only traced.
                if isinstance(tensor, Tensor) and tensor.numel() == 1 and not tensor.is_meta:
                    self._losses.append(_keep_value(tensor))
                    self._is_reduced = self._is_reduced or self._has_reduced_precision(tensor)

    def _has_reduced_precision(self, loss: Tensor) -> bool:
        # Convolutions on a GPU use TF32 by default, which no type shows.
        return not loss.is_cpu or (self._num_steps < _INSPECTED_STEPS and has_reduced_precision(loss))

    def discard_losses(self) -> None:
        """Forget the backward passes since the last step, which are not part of the next one."""
        self._losses = []

    def end_step(self, step: int, rates: Sequence[float | Tensor]) -> None:
        """Assign the new losses and these learning rates to a step."""
        losses, self._losses = self._losses, []
        if is_capturing_graph():
            return
        self._num_steps += 1
        kept = [_keep_value(rate) if isinstance(rate, Tensor) else rate for rate in rates[:MAX_RATES]]
        copy = HostCopy([value for value in (*losses, *kept) if isinstance(value, Tensor)])
        self._unread.append(_UnreadStep(step, losses, kept, self._find_precision(), copy))

    def _find_precision(self) -> Precision:
        if torch.are_deterministic_algorithms_enabled() and not torch.is_deterministic_algorithms_warn_only_enabled():
            return Precision.DETERMINISTIC
        return Precision.REDUCED if self._is_reduced else Precision.FULL

    def pop_outcomes(self, *, waits: bool = False) -> Iterator[StepOutcome]:
        """Yield the new steps in order, as far as they have arrived unless `waits` is set."""
        while self._unread and (waits or self._unread[0].copy.is_complete):
            yield self._unread.popleft().read()


def _keep_value(tensor: Tensor) -> float | Tensor:
    """Return the first element as it is now. The program may change the tensor in place, as in an all-reduce."""
    value = get_local_tensor(tensor.detach())
    value = value.flatten()[0] if value.ndim else value
    return float(value) if value.is_cpu else value.clone()
