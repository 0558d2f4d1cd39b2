"""`StepLoss`: the loss of a loop's step, for a script that does not pass it to `log_metrics`.

```python
for batch in loader:
    for part in batch.chunk(4):
        scaler.scale(compute_loss(model, part) / 4).backward()  # The status shows the sum of the four quotients.
    scaler.step(optimizer)
    scaler.update()
```

It is the sum of the scalars from which the step's backward passes start, without the loss scale. A script that
accumulates gradients divides each loss by their number, so that this sum is their mean. Nothing waits for the device.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any

import torch
from torch import Tensor
from torch.amp import GradScaler

from disttrain_runtime.recovery.damage.loss_scale import watch_scalers
from disttrain_runtime.recovery.state.dtensors import get_local_tensor
from disttrain_runtime.torch_compat.autograd import is_backward_running, is_capturing_graph


class StepLoss:
    """Collects the losses of one rank's current step. The `engines` of DeepSpeed have their own loss scale."""

    def __init__(self, engines: Sequence[Any] = ()) -> None:
        self._engines = engines
        self._scaler: GradScaler | None = None
        self._total: Tensor | float | None = None
        self._applied: Tensor | float | None = None
        """The total at the last update."""

    def watch_scalers(self) -> AbstractContextManager[None]:
        """Notice the use of any `GradScaler` inside the block."""
        return watch_scalers(self._note_scaler, self._drop_skipped_update)

    def _note_scaler(self, scaler: GradScaler) -> None:
        self._scaler = scaler

    def _drop_skipped_update(self, _: GradScaler) -> None:
        self._total = self._applied
        self._scaler = None

    def add(self, tensors: object) -> None:
        """Add the scalars among the tensors from which a backward pass starts."""
        # Differential privacy does not cover the loss, so only the script may publish it.
        if is_backward_running() or is_capturing_graph() or "opacus" in sys.modules:
            return
        for tensor in tensors if isinstance(tensors, list | tuple) else [tensors]:
            with suppress(Exception):  # A tensor may have no values, as when it is only traced.
                if isinstance(tensor, Tensor) and tensor.numel() == 1 and not tensor.is_meta:
                    loss = self._unscale(get_local_tensor(tensor.detach()).reshape(()).float())
                    # The sum is also a copy. The script may change its tensor in place, as in an all-reduce.
                    self._total = (0.0 if self._total is None else self._total) + (float(loss) if loss.is_cpu else loss)

    def _unscale(self, loss: Tensor) -> Tensor:
        if self._scaler is not None:
            return loss / self._scaler.scale(torch.ones_like(loss))  # `get_scale` would wait for the device.
        return loss / getattr(self._engines[0].optimizer, "loss_scale", 1.0) if self._engines else loss

    def note_update(self) -> None:
        """Record that an optimizer has used the gradients so far."""
        self._applied = self._total

    def pop(self) -> Tensor | float | None:
        """Return the loss since the last call, or None if this rank has none, as in an early stage of a pipeline."""
        total, self._total, self._applied = self._total, None, None
        return None if is_capturing_graph() else total
