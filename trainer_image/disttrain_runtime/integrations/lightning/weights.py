"""Finds the weights that change outside the optimizer step, such as a teacher's, so that a snapshot includes them.

Copying all weights in every step would be too slow. Those that only the optimizer changes need no copy, because they
keep their value until the next step completes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from disttrain_runtime.recovery.rank_state import MAX_BUFFER_BYTES, export_weights

_SAMPLES_PER_PARAMETER = 16
_LEARNING_STEPS = 3
"""The number of steps in which all samples are compared. Later, only the version counters are."""


class WeightWatcher:
    """Notices changes to the parameters of a model between one optimizer step and the next.

    A change through `.data` does not advance a tensor's version counter, so a few elements are compared as well.
    """

    def __init__(self, model: nn.Module, volatile: Iterable[str] = ()) -> None:
        """`volatile` names the weights that are already known to change. Large buffers always count as such."""
        self._model, self._parameters = model, dict(model.named_parameters())
        self._volatile = {n for n, t in export_weights(model).items() if ":" in n and t.nbytes > MAX_BUFFER_BYTES}
        self._volatile.update(volatile)
        self._views = self._make_views()
        self._versions: list[int] = []
        self._samples = torch.empty(0)
        self._steps = 0

    def capture(self) -> dict[str, Tensor]:
        """Start watching after an optimizer step, and return copies of the weights that are expected to change."""
        self._versions = [parameter._version for parameter in self._parameters.values()]
        self._samples = _concatenate(self._views)
        if not self._volatile:
            return {}
        return {name: tensor.clone() for name, tensor in export_weights(self._model).items() if name in self._volatile}

    def learn(self) -> None:
        """Expect the parameters that have changed since `capture` to change again. Call this before an update."""
        if self._versions:
            self._steps += 1
            self._volatile |= self.find_changed(compare_samples=self._steps <= _LEARNING_STEPS)

    def find_changed(self, *, compare_samples: bool = True) -> set[str]:
        """Return the names of the parameters that have changed since `capture`."""
        pairs = zip(self._parameters.items(), self._versions, strict=True)
        changed = {name for (name, parameter), version in pairs if parameter._version != version}
        if compare_samples:
            self._views = self._make_views()  # An assignment to `.data` leaves the old views behind.
            differs = torch.split((_concatenate(self._views) != self._samples).cpu(), [len(v) for v in self._views])
            changed |= {name for name, flags in zip(self._parameters, differs, strict=True) if flags.any()}
        return changed

    def _make_views(self) -> list[Tensor]:
        tensors = (parameter.data for parameter in self._parameters.values())
        # The strided view also works for channels_last weights, which `view(-1)` refuses.
        flat = (tensor.as_strided((tensor.numel(),), (1,)) for tensor in tensors)
        return [tensor[:: max(1, len(tensor) // _SAMPLES_PER_PARAMETER) | 1] for tensor in flat]


def overwrite_weights(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Copy what `WeightWatcher.capture` returned into the model."""
    if weights:
        own = export_weights(model)
        for name, tensor in weights.items():
            own[name].copy_(tensor)


def _concatenate(views: list[Tensor]) -> Tensor:
    return torch.cat([view.to(views[0].device) for view in views] if len({v.device for v in views}) > 1 else views)
