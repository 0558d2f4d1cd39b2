"""`GradientTrace`: records in which steps a rank's own gradients and its weights are not finite.

After the all-reduce, every rank has the NaN of one. So the trace reads each gradient where autograd hands it to its
parameter, before DDP or FSDP reduce it. That costs a pass over the gradients and the weights in each step, and is
therefore done only while the steps before a finding are repeated. It never waits for the device.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress

from torch import Tensor

from disttrain_runtime.recovery.damage.values import compute_sums
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.torch_compat.autograd import (
    add_backward_listener,
    is_backward_running,
    is_capturing_graph,
    list_accumulators,
)
from disttrain_runtime.torch_compat.compiler import disable_dynamo


class GradientTrace:
    """The trace of one training call on one rank.

    Attributes:
        is_active: Whether steps are being recorded.
        damaged_step: The first recorded step after which the weights were not finite, or 0.
        has_finite_gradients: By step, for the steps in which gradients were seen.
    """

    def __init__(self) -> None:
        self.is_active = False
        self.damaged_step = self._last_step = 0
        self.has_finite_gradients: dict[int, bool] = {}
        self._listener, self._hooks = ExitStack(), ExitStack()
        self._sums: list[Tensor] = []
        self._unread: deque[tuple[int, int, HostCopy]] = deque()

    def start(self, last_step: int) -> None:
        """Record the steps up to this one."""
        self.is_active, self._last_step = True, last_step
        self._listener.callback(add_backward_listener(self._add_hooks))

    def stop(self) -> None:
        """Remove all hooks, and keep the records."""
        self.is_active = False
        self._listener.close()
        self._hooks.close()

    def _add_hooks(self, tensors: object) -> None:
        if not is_backward_running():  # Reentrant activation checkpointing nests backward passes.
            self._hooks.close()
        if not is_capturing_graph():
            for node in list_accumulators(tensors):
                self._hooks.enter_context(node.register_prehook(self._add_gradients))

    @disable_dynamo
    def _add_gradients(self, gradients: Sequence[Tensor | None]) -> None:
        with suppress(Exception):  # A subclass of Tensor may not support an operation.
            self._sums += compute_sums(each for each in gradients if each is not None)

    def end_step(self, step: int, weights: Iterable[Tensor]) -> None:
        """Assign the new gradients and the present weights to a step."""
        self._hooks.close()
        sums, self._sums = self._sums, []
        if not is_capturing_graph():
            self._unread.append((step, len(sums), HostCopy([*sums, *compute_sums(weights)])))
            self.read_steps(waits=False)
        if step >= self._last_step:
            self.stop()

    def read_steps(self, *, waits: bool) -> None:
        """Update the attributes, as far as the device has completed the steps unless `waits` is set."""
        while self._unread and (waits or self._unread[0][2].is_complete):
            step, num_gradients, copy = self._unread.popleft()
            are_finite = [math.isfinite(total.item()) for total in copy.read()]
            if num_gradients:
                self.has_finite_gradients[step] = all(are_finite[:num_gradients])
            if not all(are_finite[num_gradients:]):
                self.damaged_step = self.damaged_step or step

    def clear(self) -> None:
        """Forget the steps so far, because the state after them is intact."""
        self._unread.clear()
        self.has_finite_gradients.clear()
        self.damaged_step = 0
