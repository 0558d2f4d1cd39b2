"""Numbers of half the width in forward and backward passes; parameters and their updates stay in single precision.

Loss scaling as in Micikevicius et al. 2018, "Mixed Precision Training": a step whose gradients overflow is left out, and
the scale is halved. Gradients are alike on all ranks when they are looked at, so all leave out the same step. Where each rank
has gradients of its own part of the model, all agree (`unscale_gradients`, `update_scale`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

DTYPES = {"fp32": None, "bf16": torch.bfloat16, "fp16": torch.float16}
SCALER_KEY = "scaler"
_AS_IT_IS = nullcontext()


class Precision:
    """Of one rank's model."""

    def __init__(self, name: str, device: torch.device) -> None:
        self.dtype, self.device = DTYPES[name], device
        self._scaler = torch.amp.GradScaler(device.type) if self.dtype is torch.float16 else None

    def autocast(self) -> AbstractContextManager[Any]:
        """Around forward pass and loss."""
        if self.dtype is None:
            return _AS_IT_IS
        return torch.autocast(self.device.type, dtype=self.dtype)

    def scale_loss(self, loss: Tensor) -> Tensor:
        """What to run backward."""
        return self._scaler.scale(loss) if self._scaler is not None else loss

    @property
    def scale(self) -> float:
        """What gradients are multiplied by until `step_optimizer`."""
        return self._scaler.get_scale() if self._scaler is not None else 1.0

    def step_optimizer(self, optimizer: Optimizer, max_norm: float | None, parameters: Iterable[nn.Parameter]) -> bool:
        """Clip the true gradients, all of them together, and step. False: some are not finite, and the step is left out."""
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
        """Make these, which are plain tensors, what they are without the scale. False: some are not finite."""
        if self._scaler is None:
            return True
        sound, scale = torch.ones((), dtype=torch.bool, device=self.device), self.scale  # a GPU is waited for once
        for gradient in gradients:
            gradient.div_(scale)
            sound &= gradient.isfinite().all()
        return bool(sound)

    def update_scale(self, overflowed: bool) -> None:
        """The scale of the next step: what `step_optimizer` does, where it is agreed whether this one overflowed."""
        if self._scaler is None:
            return
        state = self._scaler.state_dict()
        state["_growth_tracker"] = 0 if overflowed else state["_growth_tracker"] + 1
        if overflowed:
            state["scale"] *= state["backoff_factor"]
        elif state["_growth_tracker"] == state["growth_interval"]:
            state["scale"] *= state["growth_factor"]
            state["_growth_tracker"] = 0
        self._scaler.load_state_dict(state)

    def synchronize_scale(self, each: Callable[[Sequence[float]], Tensor]) -> None:
        """Ranks that have settled by themselves go on with the smallest scale. `each`: a row of numbers → those of all ranks. A collective."""
        if self._scaler is None:
            return
        state = self._scaler.state_dict()
        scale, quiet = each([state["scale"], state["_growth_tracker"]]).amin(0).tolist()
        self._scaler.load_state_dict({**state, "scale": scale, "_growth_tracker": int(quiet)})

    def state_dict(self) -> dict[str, Any]:
        """Of the loss scale, if there is one."""
        return {SCALER_KEY: self._scaler.state_dict()} if self._scaler is not None else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Its inverse. A checkpoint of another precision has none: the scale is found again in some steps."""
        if self._scaler is not None and SCALER_KEY in state:
            self._scaler.load_state_dict(dict(state[SCALER_KEY]))
