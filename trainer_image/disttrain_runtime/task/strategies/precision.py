"""Mixed precision: 16-bit forward and backward passes with fp32 parameters and updates.

fp16 uses dynamic loss scaling (Micikevicius et al. 2018, "Mixed Precision Training"): a step whose gradients overflow
is skipped, and the scale is halved. If all ranks have the same gradients, `step_optimizer` makes the same decision on
each. Otherwise the caller uses `unscale_gradients`, combines the ranks' results, and calls `update_scale`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain_runtime.torch_compat.scaler import GROWTH_TRACKER

DTYPES = {"fp32": None, "bf16": torch.bfloat16, "fp16": torch.float16}
SCALER_KEY = "scaler"
_NO_AUTOCAST = nullcontext()


class Precision:
    """The autocast context and loss scaler of one rank.

    Args:
        name: `fp32`, `bf16` or `fp16`.
        device: The device of the model.
    """

    def __init__(self, name: str, device: torch.device) -> None:
        self.dtype = DTYPES[name]
        self.device = device
        self._scaler = torch.amp.GradScaler(device.type) if self.dtype is torch.float16 else None

    def autocast(self) -> AbstractContextManager[Any]:
        """Return the context for the forward pass and the loss."""
        if self.dtype is None:
            return _NO_AUTOCAST
        return torch.autocast(self.device.type, dtype=self.dtype)

    def scale_loss(self, loss: Tensor) -> Tensor:
        """Multiply the loss by the loss scale before the backward pass."""
        return self._scaler.scale(loss) if self._scaler is not None else loss

    @property
    def scale(self) -> float:
        """The factor by which gradients are scaled, which is 1 unless the precision is fp16."""
        return self._scaler.get_scale() if self._scaler is not None else 1.0

    def step_optimizer(self, optimizer: Optimizer, max_norm: float | None, parameters: Iterable[nn.Parameter]) -> bool:
        """Unscale the gradients, clip their total norm to `max_norm`, step the optimizer and update the scale.

        Returns:
            False if the step was skipped because the gradients overflowed.
        """
        if self._scaler is not None:
            self._scaler.unscale_(optimizer)
        if max_norm is not None:
            nn.utils.clip_grad_norm_(parameters, max_norm)
        if self._scaler is None:
            optimizer.step()
            return True
        self._scaler.step(optimizer)
        before = self._scaler.get_scale()
        self._scaler.update()
        return self._scaler.get_scale() >= before

    def unscale_gradients(self, gradients: Iterable[Tensor]) -> bool:
        """Divide plain gradient tensors by the loss scale in place, and return False if any overflowed."""
        if self._scaler is None:
            return True
        # The flag stays on the device, so the CPU waits for a GPU only once.
        is_finite = torch.ones((), dtype=torch.bool, device=self.device)
        scale = self.scale
        for gradient in gradients:
            gradient.div_(scale)
            is_finite &= gradient.isfinite().all()
        return bool(is_finite)

    def update_scale(self, overflowed: bool) -> None:
        """Update the loss scale as `GradScaler.update` does, given whether this step overflowed."""
        if self._scaler is None:
            return
        state = self._scaler.state_dict()
        state[GROWTH_TRACKER] = 0 if overflowed else state[GROWTH_TRACKER] + 1
        if overflowed:
            state["scale"] *= state["backoff_factor"]
        elif state[GROWTH_TRACKER] == state["growth_interval"]:
            state["scale"] *= state["growth_factor"]
            state[GROWTH_TRACKER] = 0
        self._scaler.load_state_dict(state)

    def synchronize_scale(self, all_gather: Callable[[Sequence[float]], Tensor]) -> None:
        """Set the loss scale of all ranks to the smallest one. Collective.

        Args:
            all_gather: Gathers n numbers from each rank into a tensor of shape (world_size, n).
        """
        if self._scaler is None:
            return
        state = self._scaler.state_dict()
        scale, growth_tracker = all_gather([state["scale"], state[GROWTH_TRACKER]]).amin(0).tolist()
        self._scaler.load_state_dict({**state, "scale": scale, GROWTH_TRACKER: int(growth_tracker)})

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the loss scaler, which is empty unless the precision is fp16."""
        return {SCALER_KEY: self._scaler.state_dict()} if self._scaler is not None else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the loss scaler's state. If a checkpoint has none, the scale adapts again within a few steps."""
        if self._scaler is not None and SCALER_KEY in state:
            self._scaler.load_state_dict(dict(state[SCALER_KEY]))
