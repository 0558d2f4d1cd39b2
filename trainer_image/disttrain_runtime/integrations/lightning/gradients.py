"""Keeps the gradients that a batch with manual optimization leaves to the next one, for a survivor to save.

Most scripts discard them before the next backward pass. So only those that it was seen to change in place are copied.
"""

from __future__ import annotations

import weakref

import torch
from torch import Tensor, nn

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.torch_compat.tensors import get_version


def read_gradients(model: nn.Module) -> dict[str, Tensor]:
    """Return the live gradients by the names of their parameters."""
    return {name: parameter.grad for name, parameter in model.named_parameters() if parameter.grad is not None}


def sum_gradients(model: nn.Module) -> float:
    """Return a number that shows whether the ranks have the same gradients."""
    return float(sum(gradient.detach().sum(dtype=torch.float32) for gradient in read_gradients(model).values()))


class LeftoverGradients:
    """The gradients at the end of the last step, until the next optimizer step begins."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._versions: dict[str, tuple[weakref.ref[Tensor], int]] = {}
        self._copies: dict[str, Tensor] = {}
        self._accumulated: set[str] = set()

    def capture(self) -> None:
        """Record the gradients at the end of a step."""
        gradients = read_gradients(self._model)
        self._versions = {name: (weakref.ref(gradient), get_version(gradient)) for name, gradient in gradients.items()}
        self._copies = {
            name: gradient.detach().clone()
            for name, gradient in gradients.items()
            # Autograd adds to the last two kinds out of place, which looks as if they had been discarded.
            if name in self._accumulated or gradient.requires_grad or gradient.is_sparse
        }

    def before_update(self) -> None:
        """Learn which gradients need a copy from now on."""
        self._accumulated |= self._find_changed()
        self._copies = {}

    def read(self) -> dict[str, Tensor]:
        """Return the recorded gradients that the script has not discarded. Raises RecoveryError if one has changed."""
        if lost := self._find_changed() - self._copies.keys():
            raise RecoveryError(f"the interrupted step has added to the gradients of {summarize_names(sorted(lost))}")
        return self._find_kept() | self._copies

    def _find_kept(self) -> dict[str, Tensor]:
        gradients = read_gradients(self._model).items()
        return {name: grad for name, grad in gradients if name in self._versions and self._versions[name][0]() is grad}

    def _find_changed(self) -> set[str]:
        return {
            name for name, gradient in self._find_kept().items() if get_version(gradient) != self._versions[name][1]
        }
